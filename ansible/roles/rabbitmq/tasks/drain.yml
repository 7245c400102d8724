---
- name: Wait until the cluster can do without the node
  rabbitmq_gate:
    state: restartable
    commands: "{{ rabbitmq_home }}/bin"
    timeout: "{{ rabbitmq_restart_timeout }}"
    log_file: "{{ __rabbitmq_log }}"
  args: "{{ __rabbitmq_member_arguments }}"
  register: __rabbitmq_before

- name: Note when clients lose the node
  ansible.builtin.set_fact:
    __rabbitmq_left: "{{ now().timestamp() }}"

# Hands its queues' leaders over, and closes its clients' connections: they go to another node.
- name: Drain the node
  ansible.builtin.command:
    argv: ["{{ rabbitmq_home }}/bin/rabbitmq-upgrade", --quiet, drain]
  changed_when: true
  register: __rabbitmq_drained
  # 69: an earlier, interrupted run drained it.
  failed_when: __rabbitmq_drained.rc not in [0, 69]
  when: rabbitmq_members | length > 1 and __rabbitmq_before.serves
