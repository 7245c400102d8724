---
argument_specs:
  main:
    short_description: Run one node of a RabbitMQ cluster
    description:
      - Runs a node of an installed RabbitMQ, with all its files below O(rabbitmq_home). The role C(service) runs the process
        and reads its variables from the play.
      - The play must include all O(rabbitmq_members). Nodes without data form or join the cluster. A node of another cluster is
        refused; no node is ever reset.
      - In a cluster of several nodes, a configuration change takes effect only with C(restart); C(rabbitmq_pending) names the
        services to restart.
      - C(bin) in the home gets C(rabbitmqctl), C(rabbitmq-diagnostics), C(rabbitmq-queues) and C(rabbitmq-upgrade) for this
        node.
    options: &options
      rabbitmq_home:
        description: Absolute path of the cluster's home.
        type: path
        required: true
      rabbitmq_log_directory:
        description: Directory in which a supervisor has the node's log, C(rabbitmq.log). With systemd the journal has it.
        type: path
        required: true
      rabbitmq_name:
        description: Name of the cluster.
        type: str
        required: true
      rabbitmq_members:
        description: All nodes of the cluster, this host's among them; an odd number, of which more than half have to run.
        type: list
        elements: dict
        required: true
        options:
          name:
            description: The inventory's name of the host.
            type: str
            required: true
          node:
            description: Erlang node name, such as C(rabbit-demo@h1.demo.internal). Its host part must resolve on all members
              and be in the certificate. A single node may use C(localhost).
            type: str
            required: true
          address:
            description: The host's IPv4 address, on which the node serves clients, the management plugin and other nodes.
            type: str
            required: true
      rabbitmq_server:
        description: Path of the server's program; RabbitMQ's CLI tools are in the same directory.
        type: path
        default: /usr/lib/rabbitmq/bin/rabbitmq-server
      rabbitmq_erlang:
        description: Directory with C(erl), C(escript) and C(epmd); empty for the distribution's Erlang.
        type: str
        default: ""
      rabbitmq_user:
        description: System user that runs the node and owns its files. Only with systemd.
        type: str
        default: ""
      rabbitmq_tls:
        description: Whether AMQP, the HTTP API and Erlang distribution require TLS. Clients authenticate with passwords, nodes
          and CLI tools with the certificate.
        type: bool
        default: false
      rabbitmq_ca:
        description: The certificate authority, PEM. Needed with O(rabbitmq_tls).
        type: str
        default: ""
      rabbitmq_certificate:
        description: The host's certificate in PEM, valid for its node's host name and address. A new one is loaded without a
          restart.
        type: str
        default: ""
      rabbitmq_key:
        description: The certificate's key, PEM.
        type: str
        default: ""
        no_log: true
      rabbitmq_port:
        description: Port for clients (AMQP).
        type: int
        required: true
      rabbitmq_management_port:
        description: Port of the management plugin.
        type: int
        required: true
      rabbitmq_distribution_port:
        description: Erlang distribution port, for other nodes and the CLI tools.
        type: int
        required: true
      rabbitmq_epmd_port:
        description: Port of the node's own epmd; the same on all hosts.
        type: int
        required: true
      rabbitmq_cookie:
        description: The secret Erlang nodes share; letters and digits.
        type: str
        required: true
        no_log: true
      rabbitmq_operator_user:
        description: The user by which definitions are applied. It has to be among O(rabbitmq_definitions), as administrator.
        type: str
        default: operator
      rabbitmq_operator_password:
        description: Its password.
        type: str
        required: true
        no_log: true
      rabbitmq_monitor_user:
        description: The read-only user of the partition healer. It must be in O(rabbitmq_definitions).
        type: str
        default: monitor
      rabbitmq_monitor_password:
        description: Its password.
        type: str
        required: true
        no_log: true
      rabbitmq_definitions:
        description:
          - Users with their password hashes, virtual hosts, permissions, policies, exchanges, queues and bindings, in the
            form that RabbitMQ exports. Users, permissions and policies that are not in it are removed; queues and exchanges never.
        type: dict
        required: true
      rabbitmq_consumer_timeout:
        description: Milliseconds a consumer may take for a message. Has to be longer than the longest task.
        type: int
        default: 7200000
      rabbitmq_memory_high_watermark:
        description: Memory use above which publishers are blocked, such as C(2GB); empty for 40 % of the host's memory.
        type: str
        default: ""
      rabbitmq_disk_free_limit:
        description: Free disk space below which publishers are blocked.
        type: str
        default: 512MB
      rabbitmq_max_message_size:
        description: Bytes that the body of a message may have. Clients of the kit count on the default.
        type: int
        default: 16777216
      rabbitmq_heartbeat:
        description: Seconds between heartbeats that the node suggests to clients.
        type: int
        default: 20
      rabbitmq_log_level:
        description: Minimum log level.
        type: str
        choices: [debug, info, warning, error]
        default: info
      rabbitmq_plugins:
        description: Plugins; rabbitmq_management has to be among them.
        type: list
        elements: str
        default: [rabbitmq_management]
      rabbitmq_remedies:
        description: Commands that error messages suggest, with the placeholders C({host}) and C({node}). A missing entry gives
          generic advice.
        type: dict
        default: {}
        options:
          start:
            description: Starts a node that is down or has not joined.
            type: str
          restart:
            description: Restarts a node on which members of quorum queues are down.
            type: str
          remove:
            description: Removes a node from the cluster.
            type: str
          replace:
            description: Removes a node, which then rejoins without data.
            type: str
      rabbitmq_start_timeout:
        description: Seconds the node may need to be up; much data or a busy host takes longer.
        type: int
        default: 300
      rabbitmq_stop_timeout:
        description: Seconds the node may need to stop before it is killed.
        type: int
        default: 60
      rabbitmq_restart_timeout:
        description: Seconds to wait until the node is safe to stop.
        type: int
        default: 120
      rabbitmq_package:
        description: The distribution's package that has the server, for an upgrade.
        type: str
        default: rabbitmq-server
      rabbitmq_package_version:
        description: Version of that package to install while the node is restarted; empty to leave it as it is.
        type: str
        default: ""
      rabbitmq_package_bundle:
        description: Path on the control machine of the bundle that has it; empty for the host's own sources.
        type: path
        default: ""
      rabbitmq_package_release:
        description: Another release of the distribution that has it, such as C(forky); empty for the host's own sources.
        type: str
        default: ""
      rabbitmq_expected_messages:
        description: How many messages C(count) waits for in all queues, for a minute.
        type: int
        default: 0
      rabbitmq_wait:
        description: Whether C(main) waits until the node has booted and joined its cluster. If not, run C(join) later.
        type: bool
        default: true
  join:
    short_description: Wait until the node accepts clients and is in its cluster
    description: The last part of C(main), for runs without O(rabbitmq_wait).
    options: *options
  restart:
    short_description: Restart or upgrade the node when it is safe to stop
    description:
      - Use in a play over all members with C(serial) 1. Restarts the services in C(rabbitmq_pending), if any.
      - Waits until all members run without alarms, and no queue would lose its quorum or has a lagging member. Then drains and
        restarts the node, and waits until its queue members have caught up. A single node is not drained; its clients wait.
      - With O(rabbitmq_package_version), the package is replaced while the node is stopped. If that fails, the installed
        version starts again.
      - Sets C(rabbitmq_restarted) with the versions C(before) and C(after), and the downtime in C(seconds).
    options: *options
  drain:
    short_description: Put a node into maintenance mode when it is safe to stop
    description: The first step of C(restart). The node transfers queue leadership and closes client connections until it
      restarts.
    options: *options
  prepare_full_stop:
    short_description: Prepare a full-stop upgrade
    description:
      - For a version that cannot run beside the current one. Follow with C(close), C(count), C(khepri), C(upgrade_all), C(count)
        and C(open), each in a play over all members (C(count) on one).
      - Downloads the package. Fails if the disk has no space for a copy of the data, a node is down or in alarm, or a queue
        member lags.
    options: *options
  close:
    short_description: Block clients, also across restarts
    description: Requires O(rabbitmq_tls). The HTTP API stays available.
    options: *options
  count:
    short_description: Count the messages of each queue
    description: The task of that name prints the message count and name of each durable queue.
    options: *options
  khepri:
    short_description: Migrate the metadata from Mnesia to Khepri
    description: Requires RabbitMQ 4.0 or later and all nodes up. It cannot be undone.
    options: *options
  upgrade_all:
    short_description: Stop all nodes, replace the package, and start them
    description: Copies the data to C(data-before-upgrade) first. Afterwards all nodes have joined, and clients are still
      blocked.
    options: *options
  open:
    short_description: Accept clients again and remove the copy of the data
    options: *options
  rekey:
    short_description: Start a stopped node with a new cookie, certificate and passwords
    description: Run on all members, without O(rabbitmq_wait). Logins are refused until all users that are not in the definitions
      have been deleted.
    options: *options
  revive:
    short_description: Revive a node that an interrupted restart drained
    description: Run on all members before C(restart). Does nothing if the node is stopped or not drained.
    options: *options
  describe:
    short_description: Query a running node's versions and disabled feature flags
    options: *options
  rebalance:
    short_description: Enable feature flags, and give each queue a member on every node
    description: Run on one member while all are up. Also rebalances the queue leaders if necessary.
    options: *options
  definitions:
    short_description: Apply the cluster-wide definitions
    description: Run on one member after C(main) and C(restart). Applies the definitions, then does what C(rebalance) does.
      C(rabbitmq_result) lists the changed definitions.
    options: *options
  check_removal:
    short_description: Check that a node is safe to remove
    description:
      - Run on all other members before C(leave). Fails if they are no majority, or a queue would lose its quorum or messages.
      - C(rabbitmq_coordinator) is true on the host that was queried. There, C(rabbitmq_removal) is the result of C(rabbitmq_gate).
    options: &leaving
      rabbitmq_leaving:
        description: Erlang name of the node to remove.
        type: str
        required: true
      <<: *options
  leave:
    short_description: Stop a node that leaves the cluster
    description: Drains, stops and disables the node. Its data stays.
    options: *options
  forget:
    short_description: Remove a node from the cluster
    description: Run after C(check_removal). Removes the node's queue members, then the node.
    options: *leaving
  clean:
    short_description: Remove the files of a node
    description: Run after C(forget). Deletes the data too.
    options: *options
