---
- name: Wait until the node is safe to stop
  rabbitmq_gate:
    state: restartable
    commands: "{{ service_home }}/bin"
    timeout: "{{ rabbitmq_restart_timeout }}"
  args: "{{ rabbitmq_data.member }}"
  register: __rabbitmq_before
