---
# Runs a release hook on one host that has the release. Variables: those of up.yml, and
#   cluster_hook        the hook's input and command (clusterkit.ops.config.roles.worker)
#   cluster_hook_host   the host
- name: Hook
  hosts: "{{ cluster_hook_host | default('workers[0]') }}"
  tasks:
    - name: Run the hook as the worker user
      ansible.builtin.include_role:
        name: worker
        tasks_from: hook
