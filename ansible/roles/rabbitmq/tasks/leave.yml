---
# Transfers queue leadership and closes client connections. Fails harmlessly on a stopped node.
- name: Drain the node
  ansible.builtin.command:
    argv: ["{{ rabbitmq_home }}/bin/rabbitmq-upgrade", --quiet, drain]
    removes: "{{ rabbitmq_home }}/bin/rabbitmq-upgrade"
  changed_when: true
  failed_when: false

- name: Stop and disable the node
  ansible.builtin.include_role:
    name: service
  vars:
    service_set: rabbitmq
    service_home: "{{ rabbitmq_home }}"
    service_log_directory: "{{ rabbitmq_log_directory }}"
    service_list: []
