---
# Changes the concurrency of one worker node, without a restart.
#   cluster_sizes   the node's size file, by host (clusterkit.ops.config.roles.worker)
- name: Sizes
  hosts: "{{ cluster_sizes | default({'workers': {}}) | list }}"
  any_errors_fatal: true
  tasks:
    # The directory exists, because the node is running.
    - name: Write the size of the worker node
      file_set:
      args: "{{ cluster_sizes[inventory_hostname] }}"
