---
argument_specs:
  main:
    short_description: Celery worker nodes of one host
    description:
      - Runs each of C(worker_nodes) as a service of its own. Only a node whose command, release or cluster file changed is
        replaced, and by handing over. The new one runs beside it, under another name, until it serves; the old one is then
        asked to end, and goes on with its running tasks for as long as they may take. Nothing waits for that.
      - When a new node does not start or serve, all new nodes of the hosts that change with it are removed, the old ones go
        on, and the role fails.
    options:
      worker_nodes: &worker_nodes
        type: list
        elements: dict
        required: true
        description:
          - The worker nodes of this host, as the command clusterkit hands them over. It has checked them and filled in every
            default; docs/reference/inventory.md has their keys.
      worker_app:
        type: str
        required: true
        description: The Celery app, as after celery -A.
      worker_release: &worker_release
        type: str
        required: true
        description: Identifier of the release to run.
      worker_release_directory: &worker_release_directory
        type: path
        required: true
        description: Directory with the host's releases.
      worker_home: &worker_home
        type: path
        required: true
        description: Directory for the nodes' configuration and state.
      worker_cluster_file:
        type: dict
        required: true
        description: Content of the cluster file with the worker's credentials.
      worker_app_environments:
        type: dict
        default: {}
        description: >-
          The app's environment variables for each service C(worker-NAME), all in one text as
          C(clusterkit.runtime.base.environment) unpacks it.
      worker_handover_command:
        type: list
        elements: str
        required: true
        description:
          - A command of the control machine that waits until new nodes serve, and fails with a reason when they do not. Its
            last arguments are the host, a list of C(name) and C(replaces) of services, and the queues of each node, in JSON.
      worker_user: &worker_user
        type: str
        default: clusterkit-worker
        description: System user the nodes run as; under a supervisor everything runs as its user.
      worker_log_level:
        type: str
        default: INFO
        description: Least severe messages the nodes log.
      worker_wait:
        type: bool
        default: true
        description: >-
          Whether to wait until the nodes have stayed up. Turn it off only when no node runs on any host, and follow with
          the entry point C(wait) of role C(service).
      worker_keep_removed:
        type: bool
        default: false
        description: >-
          Whether nodes that are no longer in C(worker_nodes) keep running, because their replacements may be on hosts of a
          later run. Otherwise they are stopped after the new nodes of all hosts serve.
  leave:
    short_description: Stop the worker nodes of a host, and keep them from starting again
    description:
      - What they have in files stays, for C(main) to run them again.
    options:
      worker_user:
        type: str
        default: clusterkit-worker
        description: System user the nodes run as; under a supervisor everything runs as its user.
  hook:
    short_description: Run a hook of a release
    description:
      - Runs commands of the app by the nodes' user, in their working directory. The user and the directory are made when
        there are none yet. The result of the task C(Run the hook) has what C(clusterkit.runtime.base.hook) prints.
    options:
      worker_hook:
        type: str
        required: true
        description: The commands and all that they get, as C(clusterkit.runtime.base.hook) reads it.
      worker_release: *worker_release
      worker_release_directory: *worker_release_directory
      worker_home: *worker_home
      worker_user: *worker_user
  scale:
    short_description: The size of worker nodes that run
    description:
      - Writes how many tasks each of C(worker_nodes) runs at once. They take it while they run.
    options:
      worker_nodes: *worker_nodes
      worker_home: *worker_home
      worker_user: *worker_user
