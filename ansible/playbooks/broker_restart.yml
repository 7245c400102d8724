---
# Rolling restart of the brokers, or a rolling upgrade with broker_version. Variables: those of servers.yml, and
#   broker_hosts         the brokers to restart
#   broker_version       the RabbitMQ package version to install, or empty
#   broker_bundle        the bundle that provides it, or empty
#   broker_khepri        whether to migrate to Khepri first
#   broker_khepri_last   whether to migrate to Khepri after the upgrade
#   broker_gate_timeout  seconds to wait, per broker, until it is safe to stop
# All drained nodes are revived first: their queue members are offline, so no other node would be safe to stop.
- name: Preparation
  hosts: brokers
  any_errors_fatal: true
  tasks:
    - name: Revive a node that an interrupted run drained
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: revive

    - name: Prepare for a version without Mnesia
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: khepri
      vars:
        rabbitmq_restart_timeout: "{{ broker_gate_timeout }}"
      when: broker_khepri

- name: Brokers
  hosts: brokers
  serial: 1
  # Stop at the first broker that does not restart.
  any_errors_fatal: true
  tasks:
    - name: Restart the node
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: restart
      vars:
        # An upgrade may include Erlang, and with it epmd.
        rabbitmq_pending: "{{ ['epmd', 'rabbitmq'] if broker_version else ['rabbitmq'] }}"
        rabbitmq_restart_timeout: "{{ broker_gate_timeout }}"
        rabbitmq_package_version: "{{ broker_version }}"
        rabbitmq_package_bundle: "{{ broker_bundle }}"
      when: inventory_hostname in broker_hosts

- name: Queues
  hosts: brokers[0]
  any_errors_fatal: true
  tasks:
    - name: Enable the remaining feature flags and rebalance queue leaders
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: rebalance
      when: broker_version | length == 0

    - name: Do the same, and apply the policy keys that the old version rejected
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: definitions
      when: broker_version | length > 0

- name: Metadata
  hosts: brokers
  any_errors_fatal: true
  tasks:
    - name: Move to Khepri, which boots with a majority of the nodes
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: khepri
      vars:
        rabbitmq_restart_timeout: "{{ broker_gate_timeout }}"
      when: broker_khepri_last
