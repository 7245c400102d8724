---
argument_specs:
  main:
    short_description: Run Valkey or Redis, alone or replicated with Sentinel
    description:
      - Runs a server with all its files below O(valkey_home). With several O(valkey_addresses), one server is the master, the
        others are replicas, and a Sentinel on each host handles failover. The Sentinels decide which is the master; a new host
        becomes a replica.
      - The role C(service) runs the processes and reads its variables from the play. Changed settings take effect with the
        entry point C(restart).
      - C(bin/valkey-cli) in the home connects to this host's server as C(operator).
    options:
      valkey_home: &home
        description: Absolute path of the cluster's home.
        type: path
        required: true
      valkey_log_directory: &log_directory
        description: Directory of the logs, C(valkey.log) and C(valkey-sentinel.log), where the journal does not have them.
        type: path
        required: true
      valkey_server:
        description: Path of the server's program, such as C(/usr/bin/valkey-server).
        type: path
        required: true
      valkey_address: &address
        description: Address of this host on which the server and Sentinel listen, and by which the others know them.
        type: str
        default: 127.0.0.1
      valkey_addresses: &addresses
        description: The addresses of all hosts of the result store, an odd number. One is a server without Sentinel.
        type: list
        elements: str
        default: [127.0.0.1]
      valkey_port: &port
        description: Port of the server.
        type: int
        required: true
      valkey_sentinel_port: &sentinel_port
        description: Port of Sentinel.
        type: int
        default: 26379
      valkey_master_name: &master_name
        description: The master's name in Sentinel.
        type: str
        default: results
      valkey_tls: &tls
        description: Whether all connections are encrypted; nothing else is accepted then.
        type: bool
        default: false
      valkey_certificate: &certificate
        description: This host's certificate. A new one is loaded without restarting the server.
        type: dict
        default: {}
        options:
          ca:
            description: The certificate authority, in PEM.
            type: str
          certificate:
            description: The certificate, in PEM; it has to name O(valkey_address).
            type: str
          key:
            description: Its private key, in PEM.
            type: str
            no_log: true
      valkey_users:
        description: Users of the result store. C(default) is switched off.
        type: list
        elements: dict
        required: true
        options:
          name:
            description: User name. C(operator) deploys; several hosts also need C(replication) and C(sentinel).
            type: str
            required: true
          rules:
            description: The user's permissions on the servers, in C(ACL SETUSER) syntax.
            type: str
            required: true
          sentinel_rules:
            description: The user's permissions on the Sentinels; empty for no access.
            type: str
            default: ""
      valkey_passwords: &passwords
        description: The users' passwords by their names; letters and digits.
        type: dict
        required: true
        no_log: true
      valkey_user:
        description: System user that runs the processes; under a supervisor everything runs as its user.
        type: str
        default: clusterkit-results
      valkey_maxmemory:
        description: Memory for data. When it is full, results are refused, never dropped. C(0) is no limit.
        type: str
        default: 1gb
      valkey_down_after:
        description: Seconds without a response after which the master counts as down.
        type: int
        default: 5
      valkey_start_timeout: &start_timeout
        description: Seconds that the server may take to become ready, including loading or replicating its data.
        type: int
        default: 60
      valkey_stop_timeout:
        description: Seconds the server may need to stop before it is killed.
        type: int
        default: 30
  failover:
    short_description: Fail over if this server is the master
    description: Run before stopping the server. Does nothing with a single server.
    options: &failover
      valkey_home: *home
      valkey_log_directory: *log_directory
      valkey_address: *address
      valkey_addresses: *addresses
      valkey_port: *port
      valkey_sentinel_port: *sentinel_port
      valkey_master_name: *master_name
      valkey_tls: *tls
      valkey_certificate: *certificate
      valkey_passwords: *passwords
      valkey_start_timeout: *start_timeout
  restart:
    short_description: Apply pending restarts
    description: Use in two plays with C(serial) 1, the first with O(valkey_replicas_only), so that the master restarts last,
      after a failover.
    options:
      <<: *failover
      valkey_replicas_only:
        description: Whether to skip the current master.
        type: bool
        default: false
