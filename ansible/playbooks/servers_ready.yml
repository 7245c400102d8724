---
# Waits for the servers of servers_start.yml, and restarts those with pending changes.
- name: Store replicas
  hosts: "{{ cluster_plays.valkey | default('results') }}"
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Restart replicas with pending changes, one at a time
      ansible.builtin.include_role:
        name: valkey
        tasks_from: restart
      vars:
        valkey_replicas_only: "{{ cluster.sentinel }}"
      when: __valkey_pending | default([]) | length > 0

- name: Store master
  hosts: "{{ cluster_plays.valkey | default('results') }}"
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Restart the former master
      ansible.builtin.include_role:
        name: valkey
        tasks_from: restart
      when: __valkey_pending | default([]) | length > 0

- name: Broker ready
  hosts: "{{ cluster_plays.rabbitmq | default('brokers') }}"
  any_errors_fatal: true
  tasks:
    - name: Wait for the nodes
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: join
      when: rabbitmq_joining | default(false)

- name: Broker nodes
  hosts: "{{ cluster_plays.rabbitmq | default('brokers') }}"
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Restart nodes with pending changes, one at a time
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: restart
      when: rabbitmq_pending | default([]) | length > 0
