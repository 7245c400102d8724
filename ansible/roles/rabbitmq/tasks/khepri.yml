---
# All nodes must be up: an absent node would miss the migration.
- name: Wait until all nodes are up, without alarms, and in sync
  ansible.builtin.import_tasks: gate.yml
  run_once: true # noqa: run-once[task]

- name: Migrate the metadata to Khepri
  ansible.builtin.command:
    argv: ["{{ service_home }}/bin/rabbitmqctl", --quiet, enable_feature_flag, khepri_db]
  changed_when: true
  run_once: true # noqa: run-once[task]

- name: Check that every node uses Khepri
  ansible.builtin.command:
    argv:
      - "{{ service_home }}/bin/rabbitmqctl"
      - --quiet
      - eval
      - >-
        {rabbit_khepri:is_enabled(), lists:sort(rabbit_khepri:locally_known_nodes())
        =:= lists:sort(rabbit_nodes:list_running())}.
  changed_when: false
  register: __rabbitmq_khepri
  failed_when: __rabbitmq_khepri.stdout | trim != '{true,true}'
