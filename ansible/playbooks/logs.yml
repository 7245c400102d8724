---
# Reads the service logs of each host. They are registered as service_read_logs.
- name: Logs
  hosts: "{{ log_hosts | default('all') }}"
  tasks:
    - name: Query the host
      ansible.builtin.include_role:
        name: service
        tasks_from: logs
