---
# Makes the worker nodes of all hosts what the inventory says, with the release that is there.
- name: Worker nodes
  hosts: workers
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: worker
