---
# Applies the inventory's concurrency to the worker nodes named cluster_node, without a restart.
- name: Sizes
  hosts: workers
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Resize the worker nodes
      ansible.builtin.include_role:
        name: worker
        tasks_from: scale
      vars:
        worker_nodes: >-
          {{ cluster.worker_nodes | selectattr('name', 'equalto', cluster_node) | selectattr('hosts', 'contains', inventory_hostname) }}
        worker_home: "{{ cluster.home }}"
