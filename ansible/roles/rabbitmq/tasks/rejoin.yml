---
- name: Revive a node that an interrupted run drained
  ansible.builtin.import_tasks: revive.yml

- name: Wait until the node has rejoined
  rabbitmq_node:
    state: joined
    timeout: "{{ rabbitmq_start_timeout }}"
  args: "{{ rabbitmq_data.node }}"

- name: Wait until the node's queue members have caught up
  rabbitmq_gate:
    state: synced
    commands: "{{ service_home }}/bin"
    timeout: "{{ rabbitmq_start_timeout }}"
  args: "{{ rabbitmq_data.member }}"

- name: Give the node its share of the queue leaders
  ansible.builtin.import_tasks: rebalance.yml
