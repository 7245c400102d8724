---
# Removes a broker, dead or alive, from the cluster and deletes its data. Variables: those of servers.yml, and
#   broker_host  the host, which need not be in the inventory any more
- name: Find the reachable hosts
  hosts: "brokers:{{ broker_host | default('nobody') }}"
  tasks:
    - name: Query the host
      ansible.builtin.ping:
      ignore_unreachable: true
      register: broker_answer

    - name: Group the leaving broker and the remaining ones
      ansible.builtin.group_by:
        key: "{{ 'broker_that_leaves' if inventory_hostname == broker_host else 'brokers_that_stay' }}"
      changed_when: false
      when: not broker_answer.unreachable | default(false)

    - name: Check that another broker is reachable
      ansible.builtin.assert:
        quiet: true
        that: groups.brokers_that_stay | default([]) | length > 0
        fail_msg: >-
          Cannot remove broker {{ broker_host }} from cluster {{ cluster.name }}: no other broker is reachable.
      run_once: true

- name: Check that the broker is safe to remove
  hosts: brokers_that_stay
  any_errors_fatal: true
  vars: &leaving
    rabbitmq_leaving: rabbit-{{ cluster.name }}@{{ cluster.broker_name | regex_replace('^brokers', broker_host) }}
  tasks:
    - name: Query the remaining brokers
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: check_removal

    - name: Check that the broker exists
      ansible.builtin.assert:
        quiet: true
        that: groups.broker_that_leaves | default([]) | length > 0 or rabbitmq_removal.member or rabbitmq_removal.queues | length > 0
        fail_msg: Cluster {{ cluster.name }} has no broker {{ broker_host }} and no member {{ rabbitmq_leaving }}.
      when: rabbitmq_coordinator

- name: Stop the broker
  hosts: broker_that_leaves
  any_errors_fatal: true
  tasks:
    - name: Stop the node of the host
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: leave

- name: Forget the broker
  hosts: brokers_that_stay
  any_errors_fatal: true
  vars: *leaving
  tasks:
    - name: Remove the node from the cluster
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: forget

- name: Remove the broker's files
  hosts: broker_that_leaves
  any_errors_fatal: true
  tasks:
    - name: Delete the node's data and commands
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: clean
