---
argument_specs:
  main:
    short_description: Run one node of a RabbitMQ cluster
    description:
      - Runs a private node of the distribution's RabbitMQ, which has to be there, all of whose files are below
        O(rabbitmq_home). Role C(service) runs it, and takes C(service_backend) and what belongs to it from the play.
      - The play has to have all hosts of O(rabbitmq_members). Nodes without data form one cluster, or join the one that is
        there. A node that belongs to another cluster is refused, and none is ever reset.
      - Afterwards the node accepts clients, has the operator and the other users, and is in its cluster; only then may the
        others follow. A running node whose configuration changed goes on with the old one until C(restart), when it has
        others beside it; C(rabbitmq_pending) then names its services.
      - The commands C(rabbitmqctl), C(rabbitmq-diagnostics), C(rabbitmq-queues) and C(rabbitmq-upgrade) in C(bin) of the
        home speak to this node.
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
            description:
              - Erlang name of the node, such as C(rabbit-demo@h1.demo.internal). All members resolve what follows the C(@),
                and the certificate has it. C(localhost) will do for the only member.
            type: str
            required: true
          address:
            description: The host's IPv4 address, on which the node serves clients, the management plugin and other nodes.
            type: str
            required: true
      rabbitmq_server:
        description: Path of the server's program; RabbitMQ's commands lie beside it.
        type: path
        default: /usr/lib/rabbitmq/bin/rabbitmq-server
      rabbitmq_erlang:
        description: Directory with C(erl), C(escript) and C(epmd); empty for the distribution's Erlang.
        type: str
        default: ""
      rabbitmq_user:
        description: User of the system the node runs as, and who owns its files. Only with systemd.
        type: str
        default: ""
      rabbitmq_tls:
        description:
          - Whether AMQP, management and what nodes and commands say to each other go over TLS, and nothing goes without.
            Clients show passwords; nodes and commands show the certificate.
        type: bool
        default: false
      rabbitmq_ca:
        description: The certificate authority, PEM. Needed with O(rabbitmq_tls).
        type: str
        default: ""
      rabbitmq_certificate:
        description:
          - The host's certificate, PEM, for the host part of its node's name and its address. Another one is taken over
            by the running node.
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
        description: Port for other Erlang nodes; the command line tools are some.
        type: int
        required: true
      rabbitmq_epmd_port:
        description: Port of the node's own epmd, which tells Erlang nodes where the others are; the same on all hosts.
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
        description: The user by which the node is watched. It has to be among O(rabbitmq_definitions), and may only look.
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
        description: Memory above which publishers are held back, such as C(2GB); 40 % of the host's when empty.
        type: str
        default: ""
      rabbitmq_disk_free_limit:
        description: Free space on the disk below which publishers are held back.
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
        description: Least important messages that are logged.
        type: str
        choices: [debug, info, warning, error]
        default: info
      rabbitmq_plugins:
        description: Plugins; rabbitmq_management has to be among them.
        type: list
        elements: str
        default: [rabbitmq_management]
      rabbitmq_remedies:
        description:
          - What messages advise against a problem of a node, such as commands of the caller. C({host}) stands for its host and
            C({node}) for its Erlang name. What is not given here is advised in general words.
        type: dict
        default: {}
        options:
          start:
            description: Brings a node back that does not run or has not joined.
            type: str
          restart:
            description: Restarts a node on which members of quorum queues are down.
            type: str
          remove:
            description: Has the cluster forget a node whose host left it.
            type: str
          replace:
            description: Has the cluster forget a node, which then joins again without data.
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
        description: Seconds to wait until the cluster can do without the node, before it is restarted.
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
    description: The end of C(main), for when that ran without O(rabbitmq_wait).
    options: *options
  restart:
    short_description: Restart the node, or upgrade it, when the cluster can do without it
    description:
      - In a play with C(serial) 1 over all members. Does nothing where C(rabbitmq_pending), the services to restart, is empty.
        C(main) leaves there what runs on with an earlier configuration.
      - Waits until all members run, none has an alarm, no queue would lose its quorum, and no queue has a member that is
        behind; drains the node, restarts it, and waits until it is back and its queues' members have caught up. A broker of
        one node is not drained, and its clients wait.
      - With O(rabbitmq_package_version) the node is stopped meanwhile, and its package replaced. When that fails it is started
        with what is there.
      - C(rabbitmq_restarted) has the node's version C(before) and C(after), and for how many C(seconds) it took no clients.
    options: *options
  drain:
    short_description: Take a running node off duty, when the cluster can do without it
    description:
      - What C(restart) begins with. The node hands its queues' leaders over and closes its clients' connections. It serves
        again when it has been restarted.
    options: *options
  provide:
    short_description: See that all nodes can be stopped for another version
    description:
      - For a version that cannot run beside the earlier one. C(close), C(count), C(khepri), C(exchange), C(count) and C(open)
        follow, each in a play over all members; C(count) on one.
      - Brings the package to the host. Fails when the disk has no room for a copy of the node's data, when a node does not run
        or has an alarm, and when a queue's members are not in step.
    options: *options
  close:
    short_description: Shut clients out, also after a restart of the node
    description: Only with O(rabbitmq_tls). The HTTP API goes on answering.
    options: *options
  count:
    short_description: Count the messages of each queue
    description: The results of the task of that name have a line for each durable queue, its messages and its name.
    options: *options
  khepri:
    short_description: Have the cluster kept in Khepri, not in Mnesia
    description: From 4.0 on, with all nodes up. There is no way back to Mnesia.
    options: *options
  exchange:
    short_description: Stop all nodes, replace the package, and start them
    description:
      - Keeps a copy of the data in C(data-before-upgrade), beside it. Afterwards the cluster is whole, and clients are still
        shut out.
    options: *options
  open:
    short_description: Let clients in again, and remove the copy of the data
    options: *options
  revive:
    short_description: Let a node serve again that an interrupted restart drained
    description: Does nothing to a node that is not drained, or does not run. For before C(restart), on all members.
    options: *options
  describe:
    short_description: Ask a running node for its versions and the feature flags that are left
    options: *options
  spread:
    short_description: Enable feature flags, and give each queue a member on every node
    description:
      - On one member, when all run; spreads the queues' leaders, too, when they are not.
    options: *options
  settle:
    short_description: Make the cluster as a whole what it shall be
    description:
      - For after C(main) and C(restart), on one member. Applies the definitions, enables feature flags, gives each quorum
        queue a member on every node, and spreads their leaders when they are not.
      - C(rabbitmq_result) tells what was changed of the definitions.
    options: *options
  spare:
    short_description: Check that the cluster can do without a node
    description:
      - For before C(leave), in a play over all members but that one. Fails when the others would be no majority, or a queue
        would lose its quorum or messages.
      - Afterwards C(rabbitmq_speaks) tells on each host whether it was the one that was asked. There C(rabbitmq_spared) has
        what C(rabbitmq_gate) returns, such as C(member), whether the node is a member at all.
    options: &leaving
      rabbitmq_leaving:
        description: Erlang name of the node to be taken out.
        type: str
        required: true
      <<: *options
  leave:
    short_description: Stop a node that leaves the cluster
    description: On its host. It is drained if it runs, stopped, and not started any more with the host. Its data stays.
    options: *options
  forget:
    short_description: Make the cluster forget a node
    description: For after C(spare) in the same play. Takes the queues' members off the node, and it out of the cluster.
    options: *leaving
  clean:
    short_description: Remove the files of a node
    description: On its host, when the cluster has forgotten it. The data goes, too.
    options: *options
