---
argument_specs:
  main:
    short_description: Check that a host can run the cluster
    description:
      - Changes nothing. Fails once with a numbered list of all problems and their fixes.
      - Sets C(preflight_result) with C(problems), C(running) (whether the cluster runs), C(packages) (those to install) and
        C(programs) (the installed path of each entry of O(preflight_packages), by its first name, or an empty string).
    options:
      preflight_home:
        description: Absolute path of the cluster's home.
        type: path
        required: true
      preflight_ports:
        description: Ports that must be free, or held by this cluster.
        type: list
        elements: dict
        default: []
        options:
          port:
            description: The port.
            type: int
            required: true
          address:
            description: Numeric address it is bound to.
            type: str
            required: true
          service:
            description: The service on the port, for the message.
            type: str
            required: true
          variable:
            description: The variable that changes it, for the message.
            type: str
            required: true
      preflight_packages:
        description: Programs that must be installed or installable.
        type: list
        elements: dict
        default: []
        options:
          names:
            description: Alternative package names; the first available one counts.
            type: list
            elements: str
            required: true
          provides:
            description: Absolute paths; the package counts as installed if one of them exists. If empty, dpkg's status decides.
            type: list
            elements: path
            default: []
      preflight_writable:
        description: Directories that worker nodes must be able to write to. Missing ones are created later.
        type: list
        elements: path
        default: []
      preflight_writable_user:
        description: The user who needs write access; empty for Ansible's user.
        type: str
        default: ""
      preflight_variables_file:
        description: The file in which variables are changed, for the messages.
        type: str
        default: ""
      preflight_python_version:
        description: Lowest version of Python on the host.
        type: str
        default: "3.11"
      preflight_disk_free_mb:
        description: Megabytes that have to be free in the file system of the home.
        type: int
        default: 1024
      preflight_memory_free_mb:
        description: Megabytes of memory that have to be available, unless the cluster runs already.
        type: int
        default: 1024
      preflight_processes_free:
        description: Number of processes and threads that the host must still be able to start, unless the cluster already runs.
        type: int
        default: 300
      preflight_port_base_variable:
        description: The variable that moves all ports at once, for the messages.
        type: str
        default: port_base
      preflight_service_backend:
        description: The service manager. Only a supervisor can exit and leave its services running.
        type: str
        choices: [supervisor, systemd]
        default: supervisor
      preflight_stop_command:
        description: The command that stops this cluster, for the messages.
        type: str
        default: ""
      preflight_destroy_command:
        description: The command that removes another cluster, for the messages; C({cluster}) stands for its name.
        type: str
        default: ""
      preflight_address_variable:
        description: The variable that changes the address the services listen on, for the messages.
        type: str
        default: bind_address
      preflight_clock_tolerance:
        description: Allowed clock difference to the control machine in seconds; V(0) skips the check.
        type: int
        default: 0
      preflight_cluster:
        description: Name of the cluster. With systemd, a host of another cluster is refused.
        type: str
        default: ""
      preflight_firewall:
        description: Whether the host is to get firewall rules.
        type: bool
        default: false
