# The `compose` cluster: containers on this machine (docs/howto/compose.md). All keys: docs/reference/inventory.md.

# The app to run. For your own, set celery_app as for celery -A, and app_source to a path, a wheel or a git URL.
celery_app: tasks.app:app
app_source: tasks

service_backend: compose

# Ports are port_base plus a fixed offset (AMQP +672, Flower +555, ...), published unchanged on loopback only.
port_base: 26000

queues:
  default: {}
  cpu: {}
  io: {}

# Each node becomes the service worker-<name>. compose/variants/ has other pools for the io node.
worker_nodes:
  - {name: cpu, pool: prefork, queues: [cpu], concurrency: auto}
  - {name: io, pool: prefork, queues: [io], concurrency: 4}
  - {name: default, pool: prefork, queues: [default], concurrency: 2}
