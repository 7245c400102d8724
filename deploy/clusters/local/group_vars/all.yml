# The `local` cluster: runs on this machine, private to this checkout. All keys: docs/reference/inventory.md.

# What to run. Your own app: its name as after celery -A, and app_source as a path, a wheel or a git URL.
celery_app: tasks.app:app
app_source: tasks

# A private supervisord runs the processes. All files go to .cluster/<inventory name>, here .cluster/local.
service_backend: supervisor

# Ports are port_base plus a fixed offset (AMQP +672, Flower +555, ...), on loopback only.
# Give a second checkout on the same machine another base.
port_base: 24000

# Queues are declared at deployment. Publishing to an unknown queue is an error and never creates one.
queues:
  default: {}
  cpu: {}
  io: {}

# Each entry runs as the Celery node <name>@localhost. Pools: prefork, threads, asyncio, gevent, eventlet, solo.
worker_nodes:
  - {name: cpu, pool: prefork, queues: [cpu], concurrency: auto}
  - {name: io, pool: prefork, queues: [io], concurrency: 4}
  - {name: default, pool: prefork, queues: [default], concurrency: 2}
