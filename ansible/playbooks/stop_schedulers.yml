---
# Stops and disables the schedulers. `up` starts them again.
- name: Schedulers
  hosts: schedulers
  tasks:
    - name: Stop the scheduler of the host
      ansible.builtin.include_role:
        name: scheduler
        tasks_from: leave
