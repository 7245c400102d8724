"""Access to a running cluster: playbooks, RabbitMQ's HTTP API, control commands and probe tasks."""
