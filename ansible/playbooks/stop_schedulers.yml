---
# Stops and disables the schedulers. `up` starts them again.
- name: Schedulers
  hosts: schedulers
  gather_facts: false
  tasks:
    - name: Stop the scheduler of the host
      ansible.builtin.include_role:
        name: scheduler
        tasks_from: leave
