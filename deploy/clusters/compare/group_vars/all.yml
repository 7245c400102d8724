# The cluster for `clusterkit compare`: one worker node and queue per Celery pool. It runs only during a comparison,
# and its app runs only the functions that clusterkit compare allows.
celery_app: clusterkit.extras.comparison.app:app
app_source: deploy/clusterkit/extras/comparison

service_backend: supervisor
port_base: 23000
external_scheduler: true  # the app has no schedule, so no scheduler is started

default_queue: prefork
queues:
  prefork: {}
  threads: {}
  asyncio: {}
  gevent: {}
  eventlet: {}
  solo: {}

# The systems compared with a node get the same concurrency as that node.
worker_nodes:
  - {name: prefork, pool: prefork, queues: [prefork]}
  - {name: threads, pool: threads, queues: [threads]}
  - {name: asyncio, pool: asyncio, queues: [asyncio]}
  - {name: gevent, pool: gevent, queues: [gevent]}
  - {name: eventlet, pool: eventlet, queues: [eventlet]}
  - {name: solo, pool: solo, queues: [solo]}
