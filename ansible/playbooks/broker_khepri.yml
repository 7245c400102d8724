---
# Step 2 of a full-stop upgrade (see broker_close.yml). A RabbitMQ without Mnesia starts empty from Mnesia data.
- name: Khepri
  hosts: brokers
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Migrate the metadata to Khepri
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: khepri
