---
# Reports the running and the available RabbitMQ version. Changes only the package lists.
#   broker_bundle   the bundle, or empty
- name: Versions
  hosts: brokers
  any_errors_fatal: true
  tasks:
    - name: Query the node
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: describe

    - name: Query the available package
      ansible.builtin.include_role:
        name: packages
        tasks_from: inspect
      vars:
        packages_upgrade: rabbitmq-server
        packages_bundle: "{{ broker_bundle }}"
