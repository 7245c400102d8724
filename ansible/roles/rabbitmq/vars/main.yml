---
__rabbitmq_directory: "{{ rabbitmq_home }}/rabbitmq"
__rabbitmq_tls_directory: "{{ __rabbitmq_directory }}/tls"
# Not the commands in /usr/sbin: those insist on the user root or rabbitmq.
__rabbitmq_commands: "{{ rabbitmq_server | dirname }}"
__rabbitmq_epmd: "{{ rabbitmq_erlang or '/usr/bin' }}/epmd"
__rabbitmq_epmd_address: "-address {{ __rabbitmq_address }} "
# Under supervisor only; systemd uses the journal.
__rabbitmq_log: "{{ rabbitmq_log_directory }}/rabbitmq.log"

# Every message is written once per node.
__rabbitmq_max_nodes: 7
# Seconds until an unresponsive node counts as down. Must be the same for all nodes and CLI tools.
__rabbitmq_net_ticktime: 30

__rabbitmq_own: "{{ rabbitmq_members | selectattr('name', 'eq', inventory_hostname) | first }}"
__rabbitmq_node: "{{ __rabbitmq_own.node }}"
__rabbitmq_address: "{{ __rabbitmq_own.address }}"
__rabbitmq_url: "{{ 'https' if rabbitmq_tls else 'http' }}://{{ __rabbitmq_address }}:{{ rabbitmq_management_port }}"
# Erlang syntax.
__rabbitmq_listener: '{"{{ __rabbitmq_address }}", {{ rabbitmq_port }}}'
# For a full-stop upgrade: the file that blocks clients, and the copy of the data.
__rabbitmq_closed_file: "{{ __rabbitmq_directory }}/conf.d/closed.conf"
__rabbitmq_copy: "{{ __rabbitmq_directory }}/data-before-upgrade"
# For new secrets: the file that refuses all logins.
__rabbitmq_no_logins_file: "{{ __rabbitmq_directory }}/conf.d/no_logins.conf"
# Arguments shared by the rabbitmq_* modules.
__rabbitmq_member_arguments:
  node: "{{ __rabbitmq_node }}"
  members: "{{ rabbitmq_members | map(attribute='node') }}"
  url: "{{ __rabbitmq_url }}"
  username: "{{ rabbitmq_operator_user }}"
  password: "{{ rabbitmq_operator_password }}"
  ca: "{{ rabbitmq_ca }}"
  remedies: "{{ rabbitmq_remedies }}"

# Shared by the node and the CLI tools.
__rabbitmq_common_environment:
  # Erlang reads its cookie from here.
  HOME: "{{ __rabbitmq_directory }}"
  LANG: C.UTF-8
  RABBITMQ_NODENAME: "{{ __rabbitmq_node }}"
  RABBITMQ_DIST_PORT: "{{ rabbitmq_distribution_port }}"
  RABBITMQ_MNESIA_BASE: "{{ __rabbitmq_directory }}/data"
  # Upgrade logs, kept apart from the service logs.
  RABBITMQ_LOG_BASE: "{{ __rabbitmq_directory }}/log"
  RABBITMQ_CONFIG_FILE: "{{ __rabbitmq_directory }}/rabbitmq.conf"
  RABBITMQ_CONFIG_FILES: "{{ __rabbitmq_directory }}/conf.d"
  RABBITMQ_ADVANCED_CONFIG_FILE: "{{ __rabbitmq_directory }}/advanced.config"
  RABBITMQ_ENABLED_PLUGINS_FILE: "{{ __rabbitmq_directory }}/enabled_plugins"
  # Does not exist; setting it keeps RabbitMQ from reading the file in /etc/rabbitmq.
  RABBITMQ_CONF_ENV_FILE: "{{ __rabbitmq_directory }}/rabbitmq-env.conf"
  ERL_EPMD_PORT: "{{ rabbitmq_epmd_port }}"
  # For every Erlang VM, the tools' too: never start epmd implicitly, and use only the host's cluster address.
  ERL_ZFLAGS: >-
    -start_epmd false -kernel inet_dist_use_interface {{ '{' ~ __rabbitmq_address | replace('.', ',') ~ '}' }}
    net_ticktime {{ __rabbitmq_net_ticktime }}
__rabbitmq_long_names:
  RABBITMQ_USE_LONGNAME: "true"
# Not in ERL_ZFLAGS: peer discovery starts a second VM, which would get these flags twice and refuse them.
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
  # Makes the start script exec the node, so that signals reach it and no process survives to hold its ports.
  RUNNING_UNDER_SYSTEMD: "true"
  ERL_CRASH_DUMP: "{{ __rabbitmq_directory }}/log/rabbitmq-crash.dump"
  # An unlimited dump holds all memory as text, and the node is down until it is written.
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
  # Read only by a node without data, so a new member does not restart the existing ones.
  - path: "{{ __rabbitmq_directory }}/conf.d/members.conf"
    content: "{{ lookup('ansible.builtin.template', 'members.conf.j2') }}"
  # A separate file, because the value is applied without a restart.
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
# One script for all commands; it dispatches on its own name.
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
  # Imported by heal.py.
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
    # Starts after the node and stops before it.
    priority: 120
    after: [rabbitmq]
    start_seconds: 0
    fingerprint: "{{ (__rabbitmq_heal_files | map(attribute='content') | join ~ rabbitmq_monitor_password) | hash('sha256') }}"
__rabbitmq_node_services:
  - name: epmd
    command: "{{ __rabbitmq_epmd }} {{ __rabbitmq_epmd_address }}-port {{ rabbitmq_epmd_port }}"
    working_directory: "{{ __rabbitmq_directory }}"
    # Starts before the node and stops after it.
    priority: 100
    start_seconds: 0
  - name: rabbitmq
    command: "{{ __rabbitmq_commands }}/rabbitmq-server"
    environment: "{{ __rabbitmq_environment | combine(__rabbitmq_server_environment) }}"
    working_directory: "{{ __rabbitmq_directory }}"
    priority: 110
    after: [epmd]
    # With an invalid configuration the node exits after two or three seconds.
    start_seconds: 5
    stop_timeout: "{{ rabbitmq_stop_timeout }}"
    # Without the definitions and the certificate, which are applied without a restart.
    fingerprint: "{{ (__rabbitmq_configuration ~ __rabbitmq_advanced_configuration ~ __rabbitmq_enabled_plugins ~ rabbitmq_cookie) | hash('sha256') }}"
