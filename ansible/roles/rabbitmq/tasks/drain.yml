---
# gate.yml must come first.
- name: Record the start of the downtime
  ansible.builtin.set_fact:
    __rabbitmq_left: "{{ now().timestamp() }}"

# Transfers queue leadership and closes client connections; clients reconnect to another node.
- name: Drain the node
  ansible.builtin.command:
    argv: ["{{ service_home }}/bin/rabbitmq-upgrade", --quiet, drain]
  changed_when: true
  register: __rabbitmq_drained
  # 69: already drained by an interrupted run.
  failed_when: __rabbitmq_drained.rc not in [0, 69]
  when: rabbitmq_data.hosts | length > 1 and __rabbitmq_before.serves
