---
# Once, not for each time that one of them is looked at: they are what takes Ansible the longest.
- name: Work out the files and the services
  ansible.builtin.set_fact:
    __rabbitmq_rendered:
      files: "{{ __rabbitmq_files }}"
      services: "{{ __rabbitmq_services }}"
  no_log: true

- name: Write the node's files, and run epmd and the node
  ansible.builtin.include_role:
    name: service
    rolespec_validate: false
  vars:
    service_set: rabbitmq
    service_home: "{{ rabbitmq_home }}"
    service_user: "{{ rabbitmq_user }}"
    service_log_directory: "{{ rabbitmq_log_directory }}"
    service_directories: "{{ __rabbitmq_directories }}"
    service_files: "{{ __rabbitmq_rendered.files }}"
    service_list: "{{ __rabbitmq_rendered.services }}"
    service_wait: "{{ rabbitmq_wait }}"
    # The nodes of a cluster are restarted one by one, by restart.yml.
    service_restart: "{{ rabbitmq_members | length == 1 }}"

- name: Keep what was done and what has to be restarted
  ansible.builtin.set_fact:
    __rabbitmq_changed: "{{ service_result is changed }}"
    __rabbitmq_started: "{{ 'rabbitmq' in service_result.started + service_result.restarted }}"
    __rabbitmq_unchecked: "{{ not rabbitmq_wait and service_result is changed }}"
    rabbitmq_pending: "{{ service_result.pending | difference(['rabbitmq-heal']) }}"
    __rabbitmq_heal_pending: "{{ 'rabbitmq-heal' in service_result.pending }}"
    __rabbitmq_changed_paths: "{{ service_result.changed_paths }}"

# It is no reason to restart the node.
- name: Restart what watches the node
  ansible.builtin.include_role:
    name: service
    tasks_from: restart
  vars:
    service_home: "{{ rabbitmq_home }}"
    service_names: [rabbitmq-heal]
  when: __rabbitmq_heal_pending and not ansible_check_mode

# Connections that are open keep theirs; a worker node with another time limit makes a new one.
- name: Take over how long a consumer may hold a message
  ansible.builtin.command:
    argv:
      - "{{ rabbitmq_home }}/bin/rabbitmqctl"
      - --quiet
      - eval
      - application:set_env(rabbit, consumer_timeout, {{ rabbitmq_consumer_timeout }}).
  changed_when: true
  when:
    - not __rabbitmq_started
    - __rabbitmq_consumer_timeout_file in __rabbitmq_changed_paths

# The node caches what it read of these files, once for clients and once for other nodes; Erlang has no function for the
# latter. Connections that are open keep theirs.
- name: Take over the new certificate
  ansible.builtin.command:
    # What nodes say to each other goes through a cache of its own, which the first call leaves alone (OTP 25 to 27).
    argv:
      - "{{ rabbitmq_home }}/bin/rabbitmqctl"
      - --quiet
      - eval
      - >-
        ssl:clear_pem_cache(),
        gen_server:call(ssl_pem_cache_dist, {unconditionally_clear_pem_cache, self()}).
  changed_when: true
  register: __rabbitmq_taken_over
  # A node whose certificate has ended is refused by the command. It reads changed files by itself within two minutes.
  until: __rabbitmq_taken_over is success
  retries: 16
  delay: 10
  when:
    - not __rabbitmq_started
    - __rabbitmq_changed_paths | intersect(__rabbitmq_tls_files | map(attribute='path')) | length > 0
