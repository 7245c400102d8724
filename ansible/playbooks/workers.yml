---
# Deploys the inventory's worker nodes with the installed release.
- name: Worker nodes
  hosts: workers
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: worker
