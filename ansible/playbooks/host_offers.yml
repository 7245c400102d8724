---
# Reports what an upgrade of hosts_to_check to the Debian release host_release involves. Changes only the package lists.
- name: Available versions
  hosts: all
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Query the Debian release
      ansible.builtin.include_role:
        name: packages
        tasks_from: inspect
      vars:
        packages_upgrade: ""
        packages_release: "{{ host_release }}"
      # A problem on another host must not block the upgrade.
      when: inventory_hostname in hosts_to_check
