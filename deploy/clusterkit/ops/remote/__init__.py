"""The ways to reach a cluster that runs: playbooks, RabbitMQ's HTTP API, control commands, probes."""
