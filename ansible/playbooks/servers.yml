---
# Sets up host names, firewall, result store and broker. For the variables see up.yml.
- name: Network
  hosts: "{{ cluster_plays.host | default('all') }}"
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Configure host names and the firewall
      ansible.builtin.import_role:
        name: host
      when: cluster.on_hosts

# RabbitMQ takes about 10 s to boot. The result store starts meanwhile.
- name: Broker
  hosts: "{{ cluster_plays.rabbitmq | default('brokers') }}"
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Run the nodes
      ansible.builtin.import_role:
        name: rabbitmq

- name: Result store
  hosts: "{{ cluster_plays.valkey | default('results') }}"
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Run the servers
      ansible.builtin.import_role:
        name: valkey

- name: Store replicas
  hosts: "{{ cluster_plays.valkey | default('results') }}"
  gather_facts: false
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
  gather_facts: false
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
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Wait for the nodes
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: join
      when: rabbitmq_joining | default(false)

- name: Broker nodes
  hosts: "{{ cluster_plays.rabbitmq | default('brokers') }}"
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Restart nodes with pending changes, one at a time
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: restart
      when: rabbitmq_pending | default([]) | length > 0

- name: Queues
  hosts: "{{ cluster_plays.rabbitmq | default('brokers') }},&brokers[0]"
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Declare queues and users, and give each queue a member on every node
      ansible.builtin.import_role:
        name: rabbitmq
        tasks_from: definitions
