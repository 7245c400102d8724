---
# Stops and disables all worker nodes, after their running tasks finish. `up` starts them again.
- name: Worker nodes
  hosts: workers
  tasks:
    - name: Wait for the host's worker nodes to exit
      ansible.builtin.include_role:
        name: service
        tasks_from: stop
      vars:
        service_set: workers

    - name: Disable the worker nodes
      ansible.builtin.include_role:
        name: worker
        tasks_from: leave
