---
- name: Query the node's version and feature flags
  rabbitmq_node:
    state: described
    log_file: "{{ __rabbitmq_log }}"
  args: "{{ __rabbitmq_member_arguments }}"
