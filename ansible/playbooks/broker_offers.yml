---
# Reports which RabbitMQ version new broker hosts would get. Changes only the package lists.
#   broker_hosts   the new hosts
#   broker_bundle  the operator's own packages
- name: Available versions
  hosts: brokers
  any_errors_fatal: true
  tasks:
    - name: Query the available package
      ansible.builtin.include_role:
        name: packages
        tasks_from: inspect
      vars:
        packages_upgrade: rabbitmq-server
        packages_bundle: "{{ broker_bundle }}"
      when: inventory_hostname in broker_hosts
