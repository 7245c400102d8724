---
# Lists what the kit has on every host, for the next `up` to see whether anything of it was changed since.
#   cluster_footprint   the command that does (clusterkit.ops.config.footprint)
- name: Files
  hosts: all
  gather_facts: false
  tasks:
    # With a shell, as status.yml does.
    - name: List what the kit has there
      ansible.builtin.raw: "{{ cluster_footprint }}"
      changed_when: false
