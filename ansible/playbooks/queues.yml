---
# Adds queues during a release. No broker restarts, and no other file changes. Variables: those of servers.yml, and
#   cluster_definitions   the files with the definitions, by host (clusterkit.ops.operations.deploy.task_queues)
- name: Queues
  hosts: brokers
  any_errors_fatal: true
  tasks:
    - name: Write the definitions
      file_set:
      args: "{{ cluster_definitions[inventory_hostname] }}"

    - name: Declare queues and users, and give each queue a member on every node
      ansible.builtin.import_role:
        name: rabbitmq
        tasks_from: definitions
      when: inventory_hostname == groups.brokers[0]
