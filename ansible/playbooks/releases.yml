---
# Lists the releases on each host. The task "List the releases" returns them.
- name: Releases
  hosts: workers:schedulers:monitors
  gather_facts: false
  tasks:
    - name: Query the host
      ansible.builtin.include_role:
        name: release
        tasks_from: list
      vars:
        release_directory: "{{ cluster.home }}/releases"
