---
# A drained node refuses clients and keeps its queue members offline until it is restarted or revived.
# A booting node still has the mark, which it clears itself. Reviving it would fail.
- name: Check whether the node is drained
  ansible.builtin.command:
    argv:
      - "{{ service_home }}/bin/rabbitmqctl"
      - --quiet
      - --timeout
      - "60"
      - eval
      - rabbit:is_running() andalso rabbit_maintenance:is_being_drained_local_read(node()).
  changed_when: false
  # A stopped node is not drained.
  failed_when: false
  register: __rabbitmq_queried

- name: Revive the node
  ansible.builtin.command:
    argv: ["{{ service_home }}/bin/rabbitmq-upgrade", --quiet, revive]
  changed_when: true
  when: __rabbitmq_queried.stdout | default('') | trim == 'true'
