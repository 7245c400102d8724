---
# What tasks and results are kept in: names and firewall, result store, broker. The command clusterkit runs it after
# packages.yml, in up.yml and rotate.yml, with these variables:
#   cluster              the inventory's model with every default filled in (clusterkit.ops.inventory.model)
#   cluster_secrets      passwords, generated once
#   cluster_pki          the certificate authority, and each host's certificate; empty in a private cluster
#   cluster_definitions  the broker's users, queues, exchanges, bindings, policies, as JSON
#   cluster_result_users the result store's users and their rights
#   cluster_broker_members   host, Erlang name and address of each broker
#   cluster_broker_remedies  the commands that messages about a broker advise
#   cluster_broker_packages  the archive with the brokers' own packages, or empty
#   cluster_names, cluster_openings, cluster_packages, cluster_control_addresses   per host
- name: Network
  hosts: all
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Name the cluster's hosts, and guard their ports
      ansible.builtin.include_role:
        name: host
      vars:
        host_cluster: "{{ cluster.name }}"
        host_home: "{{ cluster.home }}"
        host_ca: "{{ cluster_pki.ca }}"
        host_names: "{{ cluster_names[inventory_hostname] }}"
        host_openings: "{{ cluster_openings[inventory_hostname] }}"
        host_control_address: "{{ cluster_control_addresses[inventory_hostname] }}"
      when: cluster.tls

# RabbitMQ takes about 10 s to boot. The result store starts meanwhile.
- name: Broker
  hosts: "{{ '!all' if cluster_early_broker | default(false) else 'brokers' }}"
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Run the nodes
      ansible.builtin.include_role:
        name: rabbitmq
      vars:
        rabbitmq_wait: false

- name: Result store
  hosts: results
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Run the servers
      ansible.builtin.include_role:
        name: valkey

- name: Store replicas
  hosts: results
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Restart replicas that wait for it, one after the other
      ansible.builtin.include_role:
        name: valkey
        tasks_from: restart
      vars:
        valkey_replicas_only: "{{ cluster.sentinel }}"
      when: __valkey_pending | default([]) | length > 0

- name: Store master
  hosts: results
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Restart what was the master
      ansible.builtin.include_role:
        name: valkey
        tasks_from: restart
      when: __valkey_pending | default([]) | length > 0

- name: Broker cluster
  hosts: brokers
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Wait for the nodes
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: join
        rolespec_validate: false

- name: Broker nodes
  hosts: brokers
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  tasks:
    - name: Restart the nodes that wait for it, one after the other
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: restart
      when: rabbitmq_pending | length > 0

- name: Queues
  hosts: brokers[0]
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Declare queues and users, and give each queue a member on every node
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: settle
