---
# Stops every service, producers before consumers. Data stays on disk. Across hosts, that order needs separate plays.
- name: Stop the schedulers
  hosts: schedulers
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
  tasks:
    - name: Stop every service of the host
      ansible.builtin.include_role:
        name: service
        tasks_from: stop
