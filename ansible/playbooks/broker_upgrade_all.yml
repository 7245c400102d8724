---
# Step 3 of a full-stop upgrade (see broker_close.yml): replace RabbitMQ while clients stay blocked.
#   broker_messages  the number of messages in all queues before the upgrade
- name: Upgrade
  hosts: brokers
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Upgrade and start all nodes
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: upgrade_all
      vars:
        rabbitmq_package_version: "{{ broker_version }}"
        rabbitmq_package_release: "{{ broker_release }}"

- name: Count
  hosts: brokers[0]
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Count the queued messages
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: count
      vars:
        rabbitmq_expected_messages: "{{ broker_messages }}"
