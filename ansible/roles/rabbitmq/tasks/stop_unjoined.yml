---
# Before stopping it: with Khepri, only a running node can list its peers.
- name: List the node's peers
  rabbitmq_node:
    state: inspected
    port: "{{ rabbitmq_port }}"
    directory: "{{ __rabbitmq_directory }}"
    cookie: "{{ rabbitmq_cookie }}"
  args: "{{ __rabbitmq_member_arguments }}"
  register: __rabbitmq_left

# Messages published to a node outside its cluster would be lost.
- name: Stop the node
  ansible.builtin.include_role:
    name: service
    tasks_from: stop
  vars:
    service_home: "{{ rabbitmq_home }}"
    service_set: rabbitmq

# Standalone data would make every later start fail. Moved rather than deleted, although no client has used the node.
- name: Move the data aside if the node joined no cluster
  ansible.builtin.command:
    argv: [mv, "{{ __rabbitmq_directory }}/data", "{{ __rabbitmq_directory }}/apart-{{ now(fmt='%Y%m%dT%H%M%S') }}"]
  changed_when: true
  when: (__rabbitmq_left.listed or __rabbitmq_left.known) | length < 2
