# yaml-language-server: $schema=../../../../docs/reference/settings.schema.json
# All keys: docs/reference/inventory.md.

# The app to run. For your own, set celery_app as for celery -A, and app_source to a path, a wheel or a git URL.
celery_app: tasks.app:app
app_source: tasks

# Networks that may submit tasks or open Flower. Operators are always allowed.
client_networks: [192.0.2.0/24]

# The distributions' RabbitMQ has known vulnerabilities. Before the first deployment, select RabbitMQ's own
# repositories (docs/howto/brokers.md#install-a-newer-rabbitmq).
# rabbitmq_packages: upstream

# Networks of the people and CI jobs that connect directly. Commands from elsewhere use SSH.
# operator_networks: [198.51.100.0/24]

# Queues are declared at deployment. Publishing to an unknown queue is an error and never creates one.
queues:
  default: {}
  cpu: {}
  io: {}

# Each entry runs as the Celery node <name>@<host> on every host in the workers group, or only on its `hosts`.
worker_nodes:
  - {name: cpu, pool: prefork, queues: [cpu, default], concurrency: auto}
  - {name: io, pool: gevent, queues: [io, default], concurrency: 100}
