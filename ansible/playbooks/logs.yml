---
# Reads the service logs of each host. The task "Read the logs" returns them.
- name: Logs
  hosts: all
  gather_facts: false
  tasks:
    - name: Query the host
      ansible.builtin.include_role:
        name: service
        tasks_from: logs
