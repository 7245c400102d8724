---
argument_specs:
  main:
    short_description: Run a set of services
    description:
      - Starts the listed services, restarts those that changed, and removes services of the set that are no longer listed.
      - Sets C(service_result) with the service names in C(started), C(restarted), C(removed), C(retired) and C(pending), the
        written files in C(changed_paths), and in C(joining) the C(name) and C(replaces) of each service that runs beside the
        one it replaces.
    options:
      service_set: &service_set
        description: Name of the set. There is one list of services per set, and any number of sets.
        type: str
        required: true
      service_list:
        description: The services of the set, as the module M(services) takes and checks them.
        type: list
        elements: dict
        required: true
      service_backend: &service_backend
        description: The service manager.
        type: str
        choices: [supervisor, systemd]
        default: supervisor
      service_home: &service_home
        description: Absolute path of the cluster's home. Every process has it in its variable C(CLUSTERKIT_HOME).
        type: path
        required: true
      service_log_directory: &service_log_directory
        description: Directory of the logs, C(<name>.log) each. With systemd the journal has them instead.
        type: path
        required: true
      service_directories:
        description: Directories that the services need, parents before their children, as M(services) takes them.
        type: list
        elements: dict
        default: []
      service_files:
        description:
          - Files that the services read, as M(services) takes them. They are written before a service starts, all in one
            call, and never shown.
          - A service is restarted for those that its C(fingerprint) was made from.
        type: list
        elements: dict
        default: []
      service_environment:
        description: Environment variables of all services of the set, such as a proxy's. A service's own win.
        type: dict
        default: {}
      service_supervisor_bin:
        description: Directory with the command C(supervisord), of an environment that has the kit. Needed with supervisor.
        type: path
        default: ""
      service_start_timeout: &service_start_timeout
        description: Seconds a service may need to come up, in addition to its C(start_seconds).
        type: int
        default: 30
      service_user:
        description: The services' user; required with systemd unless each service names its own. A missing user is created as a
          system user without login.
        type: str
        default: ""
      service_restart:
        description: Whether to restart running services that changed. If not, C(service_result.pending) names them until they
          restart.
        type: bool
        default: true
      service_keep_serving:
        description: >-
          Whether running services with C(handover) that are no longer in the list keep running until a run without this
          option. C(service_result.leaving) names them, and new services are in C(service_result.joining).
        type: bool
        default: false
      service_wait:
        description: Whether to wait until the services have stayed up. If not, run the entry point C(wait) later.
        type: bool
        default: true
  wait:
    short_description: Wait until services have stayed up
    description:
      - For services that were started without C(service_wait). Fails with the log of a service that keeps exiting.
    options:
      service_home: *service_home
      service_backend: *service_backend
      service_start_timeout: *service_start_timeout
      service_set:
        description: The set to wait for; all of them when it is not set or empty.
        type: str
        required: false
      service_ready_files:
        description: Service name to the file where that service writes its process ID once it works, which ends the wait early.
        type: dict
        required: false
  stop:
    short_description: Stop services
    description: Stops a set, the named services, or everything. Stopping everything also terminates leftover processes, listed
      in C(service_leftovers.processes), and disables the services at boot.
    options:
      service_home: *service_home
      service_backend: *service_backend
      service_set:
        description: The set to stop; all of them when it is not set or empty.
        type: str
        required: false
      service_names: &service_names
        description: Names of the services; empty for all.
        type: list
        elements: str
        default: []
      service_leftover_timeout: &service_leftover_timeout
        description: Seconds between SIGTERM and SIGKILL for processes that were left behind.
        type: int
        default: 10
  remove:
    short_description: Stop and remove all services
    description:
      - >-
        Stops everything. With systemd removes the services' units and environments, and the cluster's home with all that
        is in it; with supervisor the home is the caller's to remove.
      - The services' users stay, so that no other user ever gets their numbers.
    options:
      service_home: *service_home
      service_backend: *service_backend
      service_leftover_timeout: *service_leftover_timeout
  restart:
    short_description: Restart services
    description: Restarts services one at a time in priority order, with their current definitions, and waits for each.
    options:
      service_home: *service_home
      service_backend: *service_backend
      service_names: *service_names
      service_start_timeout: *service_start_timeout
  promote:
    short_description: Promote new services
    description: The new services take over. The replaced ones get their stop signal, without waiting; the next run of their set
      removes them.
    options:
      service_home: *service_home
      service_backend: *service_backend
      service_names: *service_names
  discard:
    short_description: Discard new services
    description:
      - Stops and removes new services; the ones they were to replace keep running.
      - Sets C(service_discarded.logged), the log of each service in O(service_log_starts).
    options:
      service_home: *service_home
      service_backend: *service_backend
      service_names: *service_names
      service_log_starts:
        type: dict
        default: {}
        description: C(log_starts) from the module C(services), the positions from which to read the logs.
  status:
    short_description: Report the status of the services
    description:
      - >-
        Sets C(service_status), a list of mappings with C(name), C(service) (the name without a slot), C(set), C(state), C(pid), C(uptime) in seconds,
        C(exit_status), C(error) and C(log).
    options:
      service_home: *service_home
      service_backend: *service_backend
  logs:
    short_description: Read what services have logged
    description:
      - The result of the task C(Read the logs) has C(logs), a list of mappings with C(service), C(lines) and C(cursor), and
        C(services), the names of all services of the host.
    options:
      service_backend: *service_backend
      service_log_directory: *service_log_directory
      service_names: *service_names
      service_log_lines:
        description: Maximum lines per service. The last ones, or with a cursor the first ones after it.
        type: int
        default: 50
      service_log_cursors:
        description: Host -> service -> the C(cursor) up to which its log was read already.
        type: dict
        default: {}
      service_log_task_id:
        description: Search all retained logs for this task id; C(logs) then has C(entries).
        type: str
        default: ""
