---
# Starts the servers without waiting for the broker. servers_ready.yml must follow in the same run.
- name: Network
  hosts: "{{ cluster_plays.host | default('all') }}"
  any_errors_fatal: true
  tasks:
    - name: Configure host names and the firewall
      ansible.builtin.import_role:
        name: host
      when: cluster.on_hosts

# Before the broker changes, so that a rejected setting leaves both servers as they were.
- name: Store settings
  hosts: "{{ cluster_plays.valkey | default('results') }}"
  any_errors_fatal: true
  tasks:
    - name: Try the settings
      ansible.builtin.import_role:
        name: valkey
        tasks_from: trial

# RabbitMQ takes about 10 s to boot. The result store starts meanwhile.
- name: Broker
  hosts: "{{ cluster_plays.rabbitmq | default('brokers') }}"
  any_errors_fatal: true
  tasks:
    - name: Run the nodes
      ansible.builtin.import_role:
        name: rabbitmq

- name: Result store
  hosts: "{{ cluster_plays.valkey | default('results') }}"
  any_errors_fatal: true
  tasks:
    - name: Run the servers
      ansible.builtin.import_role:
        name: valkey
