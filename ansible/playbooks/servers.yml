---
# Sets up host names, firewall, result store and broker. For the variables see up.yml.
- name: Start the servers
  ansible.builtin.import_playbook: servers_start.yml

- name: Wait for the servers
  ansible.builtin.import_playbook: servers_ready.yml

- name: Queues
  hosts: "{{ cluster_plays.queues | default('brokers') }},&brokers[0]"
  any_errors_fatal: true
  tasks:
    - name: Declare queues and users, and give each queue a member on every node
      ansible.builtin.import_role:
        name: rabbitmq
        tasks_from: definitions
