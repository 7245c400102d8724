---
# Reads each host's certificate authority, which tells whose host it is; clusterkit.ops.state.identity compares.
- name: Identity
  hosts: all
  gather_facts: false
  tasks:
    - name: Identify the host's cluster
      ansible.builtin.import_tasks: tasks/identity.yml
