---
# Stops every service, producers before consumers. Data stays on disk. Across hosts, that order needs separate plays.
- name: Stop the schedulers
  hosts: schedulers
  gather_facts: false
  tasks:
    - name: Stop the scheduler of the host
      ansible.builtin.include_role:
        name: service
        tasks_from: stop
      vars:
        service_set: scheduler
      when: groups.all | length > 1

- name: Stop the worker nodes
  hosts: workers
  gather_facts: false
  tasks:
    - name: Stop the worker nodes of the host
      ansible.builtin.include_role:
        name: service
        tasks_from: stop
      vars:
        service_set: workers
      when: groups.all | length > 1

- name: Stop
  hosts: all
  gather_facts: false
  tasks:
    - name: Stop every service of the host
      ansible.builtin.include_role:
        name: service
        tasks_from: stop
