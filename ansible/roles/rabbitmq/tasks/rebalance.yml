---
- name: Enable feature flags, give each queue a member on every node, and spread the leaders
  rabbitmq_queues:
    commands: "{{ service_home }}/bin"
    timeout: "{{ rabbitmq_start_timeout }}"
  args: "{{ rabbitmq_data.member }}"
  register: rabbitmq_settled_queues
