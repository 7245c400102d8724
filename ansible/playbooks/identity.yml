---
# Reads each host's CA certificate, which identifies its cluster (clusterkit.ops.state.identity).
- name: Identity
  hosts: all
  gather_facts: false
  tasks:
    - name: Identify the host's cluster
      ansible.builtin.import_tasks: tasks/identity.yml
