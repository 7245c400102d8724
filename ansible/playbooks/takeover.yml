---
# Starts the brokers with new secrets, without the old ones. Runs between down.yml and up.yml.
# Variables: those of servers.yml.
- name: Broker secrets
  hosts: brokers
  any_errors_fatal: true
  tasks:
    - name: Start the nodes with the new secrets
      ansible.builtin.import_role:
        name: rabbitmq
        tasks_from: rekey
