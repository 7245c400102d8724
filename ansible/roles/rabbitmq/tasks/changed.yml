---
- name: Record the start and pending restarts
  ansible.builtin.set_fact:
    __rabbitmq_started: "{{ 'rabbitmq' in __rabbitmq_applied.started + __rabbitmq_applied.restarted }}"
    rabbitmq_joining: true
    rabbitmq_pending: "{{ __rabbitmq_applied.pending | difference(['rabbitmq-heal']) }}"

# The healer restarts independently of the node.
- name: Restart the healer
  ansible.builtin.include_role:
    name: service
    tasks_from: restart
  vars:
    service_names: [rabbitmq-heal]
  when: "'rabbitmq-heal' in __rabbitmq_applied.pending"
