---
# Lists the kit's files on every host, so that the next `up` can detect drift.
#   cluster_footprint   the shell command that lists them (clusterkit.ops.config.footprint)
- name: Files
  hosts: "{{ cluster_plays.footprint | default('all') }}"
  tasks:
    # Raw for speed, as in status.yml.
    - name: List the kit's files
      ansible.builtin.raw: "{{ cluster_footprint }}"
      changed_when: false
      register: footprint_files
