---
__rabbitmq_directory: "{{ rabbitmq_home }}/rabbitmq"
__rabbitmq_tls_directory: "{{ __rabbitmq_directory }}/tls"
# Not the commands in /usr/sbin: those insist on the user root or rabbitmq.
__rabbitmq_commands: "{{ rabbitmq_server | dirname }}"
__rabbitmq_epmd: "{{ rabbitmq_erlang or '/usr/bin' }}/epmd"
__rabbitmq_epmd_address: "-address {{ __rabbitmq_address }} "
# Where a supervisor has it; systemd has the journal.
__rabbitmq_log: "{{ rabbitmq_log_directory }}/rabbitmq.log"

# No cluster has more nodes than this: each message would be written that many times.
__rabbitmq_nodes_at_most: 7
# Seconds after which a node that does not answer counts as gone; the same on all nodes and for the commands.
__rabbitmq_net_ticktime: 30

__rabbitmq_own: "{{ rabbitmq_members | selectattr('name', 'eq', inventory_hostname) | first }}"
__rabbitmq_node: "{{ __rabbitmq_own.node }}"
__rabbitmq_address: "{{ __rabbitmq_own.address }}"
__rabbitmq_url: "{{ 'https' if rabbitmq_tls else 'http' }}://{{ __rabbitmq_address }}:{{ rabbitmq_management_port }}"
# As Erlang has it.
__rabbitmq_listener: '{"{{ __rabbitmq_address }}", {{ rabbitmq_port }}}'
# While an upgrade stops all nodes: what keeps clients away, and the data as the earlier version left it.
__rabbitmq_closed_file: "{{ __rabbitmq_directory }}/conf.d/closed.conf"
__rabbitmq_copy: "{{ __rabbitmq_directory }}/data-before-upgrade"
# What the modules about a node of the cluster have in common.
__rabbitmq_member_arguments:
  node: "{{ __rabbitmq_node }}"
  members: "{{ rabbitmq_members | map(attribute='node') }}"
  url: "{{ __rabbitmq_url }}"
  username: "{{ rabbitmq_operator_user }}"
  password: "{{ rabbitmq_operator_password }}"
  ca: "{{ rabbitmq_ca }}"
  remedies: "{{ rabbitmq_remedies }}"

# What the node and the command line tools have in common.
__rabbitmq_common_environment:
  # The Erlang cookie is looked for in here.
  HOME: "{{ __rabbitmq_directory }}"
  LANG: C.UTF-8
  RABBITMQ_NODENAME: "{{ __rabbitmq_node }}"
  RABBITMQ_DIST_PORT: "{{ rabbitmq_distribution_port }}"
  RABBITMQ_MNESIA_BASE: "{{ __rabbitmq_directory }}/data"
  # What it keeps beside the log (of upgrades) is no service's log.
  RABBITMQ_LOG_BASE: "{{ __rabbitmq_directory }}/log"
  RABBITMQ_CONFIG_FILE: "{{ __rabbitmq_directory }}/rabbitmq.conf"
  RABBITMQ_CONFIG_FILES: "{{ __rabbitmq_directory }}/conf.d"
  RABBITMQ_ADVANCED_CONFIG_FILE: "{{ __rabbitmq_directory }}/advanced.config"
  RABBITMQ_ENABLED_PLUGINS_FILE: "{{ __rabbitmq_directory }}/enabled_plugins"
  # Not there. Without it the file of the distribution's own node in /etc/rabbitmq would be read.
  RABBITMQ_CONF_ENV_FILE: "{{ __rabbitmq_directory }}/rabbitmq-env.conf"
  ERL_EPMD_PORT: "{{ rabbitmq_epmd_port }}"
  # For each Erlang machine, the tools' too: epmd is a service here and never started on the side, and nodes
  # speak to each other on the host's one address.
  ERL_ZFLAGS: >-
    -start_epmd false -kernel inet_dist_use_interface {{ '{' ~ __rabbitmq_address | replace('.', ',') ~ '}' }}
    net_ticktime {{ __rabbitmq_net_ticktime }}
__rabbitmq_long_names:
  RABBITMQ_USE_LONGNAME: "true"
# Not in ERL_ZFLAGS: the node starts a second machine to look for its peers, which inherits these, and refuses them
# when they come twice. The modules are found without the ssl application's path being given.
__rabbitmq_distribution: -proto_dist inet_tls -ssl_dist_optfile {{ __rabbitmq_directory }}/distribution.config
__rabbitmq_tls_environment:
  RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: "{{ __rabbitmq_distribution }}"
  RABBITMQ_CTL_ERL_ARGS: "{{ __rabbitmq_distribution }}"
# RabbitMQ's scripts find erl and escript by PATH.
__rabbitmq_erlang_environment:
  PATH: "{{ rabbitmq_erlang }}:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
__rabbitmq_environment: >-
  {{ __rabbitmq_common_environment
     | combine(__rabbitmq_erlang_environment if rabbitmq_erlang else {})
     | combine(__rabbitmq_long_names if '.' in __rabbitmq_node else {}, __rabbitmq_tls_environment if rabbitmq_tls else {}) }}

__rabbitmq_server_environment:
  # Makes the start script become the node, instead of waiting for it in a shell: signals reach the node, and
  # when it is killed there is nothing left that would hold its ports.
  RUNNING_UNDER_SYSTEMD: "true"
  ERL_CRASH_DUMP: "{{ __rabbitmq_directory }}/log/rabbitmq-crash.dump"
  # Else it has all that was in memory, as text; and the node is down until it is written.
  ERL_CRASH_DUMP_BYTES: "100000000"

__rabbitmq_consumer_timeout_file: "{{ __rabbitmq_directory }}/conf.d/consumer_timeout.conf"
__rabbitmq_configuration: "{{ lookup('ansible.builtin.template', 'rabbitmq.conf.j2') }}"
__rabbitmq_advanced_configuration: "{{ lookup('ansible.builtin.template', 'advanced.config.j2') }}"
__rabbitmq_enabled_plugins: "[{{ rabbitmq_plugins | join(',') }}].\n"
__rabbitmq_users: "{{ rabbitmq_definitions | dict2items | selectattr('key', 'in', ['vhosts', 'users', 'permissions']) | items2dict }}"

__rabbitmq_directories:
  - path: "{{ rabbitmq_home }}/bin"
    owner: root
    mode: "0755"
  - path: "{{ __rabbitmq_directory }}"
  - path: "{{ __rabbitmq_directory }}/conf.d"
  - path: "{{ __rabbitmq_directory }}/data"
  - path: "{{ __rabbitmq_directory }}/log"
  - path: "{{ __rabbitmq_tls_directory }}"
__rabbitmq_tls_files:
  - path: "{{ __rabbitmq_tls_directory }}/ca.pem"
    content: "{{ rabbitmq_ca }}"
  - path: "{{ __rabbitmq_tls_directory }}/cert.pem"
    content: "{{ rabbitmq_certificate }}"
  - path: "{{ __rabbitmq_tls_directory }}/key.pem"
    content: "{{ rabbitmq_key }}"
__rabbitmq_files: >-
  {{ __rabbitmq_common_files + __rabbitmq_command_files
     + (__rabbitmq_tls_files + __rabbitmq_distribution_files if rabbitmq_tls else [])
     + (__rabbitmq_heal_files if rabbitmq_members | length > 1 else []) }}
__rabbitmq_common_files:
  - path: "{{ __rabbitmq_directory }}/.erlang.cookie"
    content: "{{ rabbitmq_cookie }}"
    # Erlang accepts no mode that lets others read it.
    mode: "0400"
  - path: "{{ __rabbitmq_directory }}/rabbitmq.conf"
    content: "{{ __rabbitmq_configuration }}"
  - path: "{{ __rabbitmq_directory }}/advanced.config"
    content: "{{ __rabbitmq_advanced_configuration }}"
  # Only a node without data reads it, so another member is no reason to restart those that are there.
  - path: "{{ __rabbitmq_directory }}/conf.d/members.conf"
    content: "{{ lookup('ansible.builtin.template', 'members.conf.j2') }}"
  # In a file of its own, for the running node takes it over without a restart.
  - path: "{{ __rabbitmq_consumer_timeout_file }}"
    content: "consumer_timeout = {{ rabbitmq_consumer_timeout }}\n"
  - path: "{{ __rabbitmq_directory }}/enabled_plugins"
    content: "{{ __rabbitmq_enabled_plugins }}"
  - path: "{{ __rabbitmq_directory }}/users.json"
    content: "{{ __rabbitmq_users | to_nice_json }}"
    validate: python3 -m json.tool %s
  - path: "{{ __rabbitmq_directory }}/definitions.json"
    content: "{{ rabbitmq_definitions | to_nice_json }}"
    validate: python3 -m json.tool %s
# One text for all: they look at the name by which they are called.
__rabbitmq_command_files: >-
  {{ dict(['rabbitmqctl', 'rabbitmq-diagnostics', 'rabbitmq-queues', 'rabbitmq-upgrade']
          | map('regex_replace', '^', rabbitmq_home ~ '/bin/') | product(['root']))
     | dict2items(key_name='path', value_name='owner')
     | map('combine', {'content': lookup('ansible.builtin.template', 'command.sh.j2'), 'mode': '0755'}) }}
__rabbitmq_distribution_files:
  - path: "{{ __rabbitmq_directory }}/distribution.config"
    content: "{{ lookup('ansible.builtin.template', 'distribution.config.j2') }}"

__rabbitmq_heal_files:
  - path: "{{ __rabbitmq_directory }}/heal.py"
    content: "{{ lookup('ansible.builtin.file', 'heal.py', rstrip=false) }}"
  # What it asks about the node's version.
  - path: "{{ __rabbitmq_directory }}/capabilities.py"
    content: "{{ lookup('ansible.builtin.file', 'capabilities.py', rstrip=false) }}"

__rabbitmq_services: "{{ __rabbitmq_node_services + (__rabbitmq_heal_services if rabbitmq_members | length > 1 else []) }}"
__rabbitmq_heal_services:
  - name: rabbitmq-heal
    command: /usr/bin/python3 -B {{ __rabbitmq_directory }}/heal.py
    environment:
      NODE: "{{ __rabbitmq_node }}"
      URL: "{{ __rabbitmq_url }}"
      USER: "{{ rabbitmq_monitor_user }}"
      CA: "{{ __rabbitmq_tls_directory ~ '/ca.pem' if rabbitmq_tls else '' }}"
      COMMAND: "{{ rabbitmq_home }}/bin/rabbitmqctl"
    secret_environment:
      PASSWORD: "{{ rabbitmq_monitor_password }}"
    working_directory: "{{ __rabbitmq_directory }}"
    # It goes before the node does, and is there after it.
    priority: 120
    after: [rabbitmq]
    start_seconds: 0
    fingerprint: "{{ (__rabbitmq_heal_files | map(attribute='content') | join ~ rabbitmq_monitor_password) | hash('sha256') }}"
__rabbitmq_node_services:
  - name: epmd
    command: "{{ __rabbitmq_epmd }} {{ __rabbitmq_epmd_address }}-port {{ rabbitmq_epmd_port }}"
    working_directory: "{{ __rabbitmq_directory }}"
    # Without it no node finds another, so it is there before the node and goes after it.
    priority: 100
    start_seconds: 0
  - name: rabbitmq
    command: "{{ __rabbitmq_commands }}/rabbitmq-server"
    environment: "{{ __rabbitmq_environment | combine(__rabbitmq_server_environment) }}"
    working_directory: "{{ __rabbitmq_directory }}"
    priority: 110
    after: [epmd]
    # A configuration that cannot be used ends it after two or three.
    start_seconds: 5
    stop_timeout: "{{ rabbitmq_stop_timeout }}"
    # Neither the definitions nor the certificate are a part of it: those are taken over by the running node.
    fingerprint: "{{ (__rabbitmq_configuration ~ __rabbitmq_advanced_configuration ~ __rabbitmq_enabled_plugins ~ rabbitmq_cookie) | hash('sha256') }}"
