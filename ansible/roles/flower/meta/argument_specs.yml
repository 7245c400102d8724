---
argument_specs:
  main:
    short_description: Run Flower and the metrics exporter
    description:
      - Runs one or more Flower instances, such as a read-only and an admin one, and the Prometheus exporter. They use a bare
        Celery app, so that a broken release cannot take down the monitoring.
      - Secrets are in configuration files (0600), not in arguments.
    options:
      flower_release:
        type: str
        required: true
        description: Identifier of the release whose environment has Flower.
      flower_release_directory:
        type: path
        required: true
        description: Directory with the host's releases.
      flower_home:
        type: path
        required: true
        description: The cluster's home; Flower's configuration and saved state are in C(flower) below it.
      flower_user:
        type: str
        default: clusterkit-flower
        description: System user Flower runs as; under a supervisor everything runs as its user.
      flower_cluster_file:
        type: dict
        required: true
        description: Content of the cluster file with Flower's credentials.
      flower_retry_file:
        type: dict
        required: true
        description: Content of the cluster file with which an instance that is not read-only retries failed tasks.
      flower_broker_api:
        type: str
        required: true
        description: URL of RabbitMQ's HTTP API with Flower's credentials, ending in /api/.
      flower_address:
        type: str
        default: 127.0.0.1
        description: IP address Flower listens on.
      flower_instances:
        type: list
        elements: dict
        required: true
        description: The Flowers to run.
        options:
          name:
            type: str
            required: true
            description: Name of the service.
          port:
            type: int
            required: true
            description: Port it listens on.
          users:
            type: dict
            required: true
            no_log: true
            description: Logins, as name -> password.
          read_only:
            type: bool
            default: false
            description: Whether to refuse every action on workers and tasks.
          url_prefix:
            type: str
            default: ""
            description: URL prefix behind a proxy, without slashes; empty for the root.
      flower_metrics:
        type: dict
        required: true
        description: The Prometheus exporter.
        options:
          port:
            type: int
            required: true
            description: Port it listens on, at O(flower_address).
          users:
            type: dict
            required: true
            no_log: true
            description: Logins for the metrics, as name -> password.
      flower_max_tasks:
        type: int
        default: 10000
        description: Number of tasks that each Flower keeps in memory, about 4.6 KB each; the oldest are dropped first.
