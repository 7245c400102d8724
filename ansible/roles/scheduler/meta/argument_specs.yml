---
argument_specs:
  main:
    short_description: Celery beat with its schedule in the result store
    description:
      - Runs celery beat with redbeat. The schedule and a lock live in the result store, so that of several
        schedulers one sends tasks and another takes over. Beside it runs the relay of the app's outbox, if it has one.
    options:
      scheduler_app:
        type: str
        required: true
        description: The Celery app, as after celery -A; its beat_schedule is what runs.
      scheduler_release:
        type: str
        required: true
        description: Identifier of the release to run.
      scheduler_release_directory:
        type: path
        required: true
        description: Directory with the host's releases.
      scheduler_home:
        type: path
        required: true
        description: Directory for the scheduler's configuration.
      scheduler_cluster_file:
        type: dict
        required: true
        description: Content of the cluster file with the scheduler's credentials.
      scheduler_app_environment:
        type: str
        default: ""
        description: The app's environment variables, all in one text as C(clusterkit.runtime.base.environment) unpacks it.
      scheduler_log_level:
        type: str
        default: INFO
        description: Least severe messages the scheduler logs.
      scheduler_outbox:
        type: str
        default: ""
        description: The database whose outbox is sent from here, as C(clusterkit.runtime.outbox) takes it; empty for none.
      scheduler_wait:
        type: bool
        default: true
        description: Whether to wait until the services have stayed up. If not, follow with C(wait) of role C(service).
      scheduler_user: &scheduler_user
        type: str
        default: clusterkit-scheduler
        description: System user the scheduler runs as; under a supervisor everything runs as its user.
  leave:
    short_description: Stop the scheduler of a host and its relay, and keep them from starting again
    description:
      - What they have in files stays, for C(main) to run them again.
    options:
      scheduler_user: *scheduler_user
