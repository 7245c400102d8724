---
argument_specs:
  main:
    short_description: A built version of the app, installed without any package index
    description:
      - Installs a release archive (a tar of wheels, built on the control machine for the host's Python) into a
        virtual environment of its own below O(release_directory), imports the app once and notes its task names,
        which C(release_result.manifest) holds afterwards. Of the host it needs C(python3) with its standard library, no more.
      - An app that cannot be imported, or that has tasks for a queue that is not there, fails here, before any service
        is touched.
      - Everybody can read and run a release; only who installs it can change it. C(current) in
        O(release_directory) points at the one installed last. That is for people; services name their release.
    options:
      release_id: &release_id
        type: str
        required: true
        description: Identifier of the release, made from its contents.
      release_archive:
        type: path
        required: true
        description:
          - Archive of the release on the control machine, for this host's Python. Its name tells which Python that
            is; a host whose Python is another since the release was installed gets it again.
      release_app:
        type: str
        required: true
        description: The Celery app in it, as after celery -A.
      release_queues:
        type: list
        elements: str
        required: true
        description: The queues that the cluster has; a release with tasks for another is refused.
      release_cluster_file:
        type: dict
        required: true
        description: The cluster file with which the app is imported, without passwords; everybody on the host can read it.
      release_app_environment:
        type: str
        default: ""
        description: >-
          The app's environment variables with which it is imported, all in one text as
          C(clusterkit.runtime.base.environment) unpacks it.
      release_outbox:
        type: str
        default: ""
        description: Where the app's outbox is, as C(clusterkit.runtime.outbox) takes it; empty for none.
      release_required_tasks:
        type: list
        elements: str
        default: []
        description: Task names that the release must have; it is refused without one of them.
      release_directory: &release_directory
        type: path
        required: true
        description: Directory on the host that holds one directory per release.
      release_user:
        type: str
        default: ""
        description: User by whom the app is imported for a try; whoever installs the release when empty.
      release_keep:
        type: int
        default: 5
        description: >-
          How many releases stay on the host for going back, the newest first. The one before this always does, and one of which
          a process still runs.
      release_switch:
        type: bool
        default: true
        description: Whether C(current) is to point at the release.
  switch:
    short_description: Point at a release that is installed
    description:
      - Makes C(current) point at the release.
    options:
      release_id: *release_id
      release_directory: *release_directory
  list:
    short_description: Tell which releases there are
    description:
      - The result of the task C(List the releases) has a line for each, with its id, C(yes) for the current one, and how many
        processes run it.
    options:
      release_directory: *release_directory
