# The `local` cluster: runs on this machine, private to this checkout. All keys: docs/reference/inventory.md.

# The app to run. For your own, set celery_app as for celery -A, and app_source to a path, a wheel or a git URL.
celery_app: tasks.app:app
app_source: .

# A private supervisord runs the processes. All files go to .cluster/<inventory name>, here .cluster/local.
service_backend: supervisor

# Ports are port_base plus a fixed offset (AMQP +672, Flower +555, ...), on loopback only.
# Use a different port_base for a second checkout on the same machine.
port_base: 24000

# Queues are declared at deployment. Publishing to an unknown queue is an error and never creates one.
queues:
  default: {}
  cpu: {}
  io: {}

# Each entry runs as the Celery node <name>@localhost. Pools: prefork, threads, gevent, eventlet, solo.
worker_nodes:
  - {name: cpu, pool: prefork, queues: [cpu], concurrency: auto}
  - {name: io, pool: prefork, queues: [io], concurrency: 4}
  - {name: default, pool: prefork, queues: [default], concurrency: 2}
