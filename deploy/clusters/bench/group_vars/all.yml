# The cluster for `make bench`: a standard deployment with one worker node per workload. The benchmark stops
# all nodes after deployment and starts only those that a measurement needs.
celery_app: benchwork.kit:app
app_source: tests/benchmarks/app

service_backend: supervisor
port_base: 22000

queues:
  default: {}
  drain: {profile: throughput}
  waits: {profile: throughput}
  steady: {}

worker_nodes:
  - {name: drain, queues: [drain], task_events: false}
  - {name: waits-1, pool: gevent, queues: [waits], concurrency: 100, prefetch_multiplier: 2, task_events: false}
  - {name: waits-2, pool: gevent, queues: [waits], concurrency: 100, prefetch_multiplier: 2, task_events: false}
  - {name: steady, queues: [steady]}
  - {name: naps-1, pool: gevent, queues: [steady], concurrency: 100}
  - {name: naps-2, pool: gevent, queues: [steady], concurrency: 100}
  - {name: default, queues: [default], prefetch_multiplier: 2}
