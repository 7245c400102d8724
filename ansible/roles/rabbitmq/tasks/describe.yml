---
- name: Query the node's version and feature flags
  rabbitmq_node:
    state: described
  args: "{{ rabbitmq_data.node }}"
  register: rabbitmq_description
