---
- name: Enable feature flags, and give each queue a member on every node
  rabbitmq_queues:
    commands: "{{ rabbitmq_home }}/bin"
    timeout: "{{ rabbitmq_start_timeout }}"
  args: "{{ __rabbitmq_member_arguments }}"
