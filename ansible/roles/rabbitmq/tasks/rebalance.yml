---
- name: Enable feature flags, and give each queue a member on every node
  rabbitmq_queues:
    commands: "{{ service_home }}/bin"
    timeout: "{{ rabbitmq_start_timeout }}"
  args: "{{ rabbitmq_data.member }}"
  register: rabbitmq_settled_queues
