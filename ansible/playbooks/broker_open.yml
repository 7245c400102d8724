---
# Last step of a full-stop upgrade (see broker_close.yml): accept clients again.
#   broker_upgraded  false if the upgrade was abandoned; some nodes may then be down
- name: Clients
  hosts: brokers
  gather_facts: false
  tasks:
    - name: Accept clients
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: open

- name: Queues
  hosts: brokers[0]
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Apply the users, policies and queues for the new version
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: definitions
      when: broker_upgraded
