---
# Lists the releases on each host. They are registered as release_listing.
- name: Releases
  hosts: workers:schedulers:monitors
  tasks:
    - name: Query the host
      ansible.builtin.include_role:
        name: release
        tasks_from: list
      vars:
        release_directory: "{{ cluster.home }}/releases"
