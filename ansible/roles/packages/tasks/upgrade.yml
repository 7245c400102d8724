---
- name: Install another version of {{ packages_upgrade }}
  become: true
  block:
    - name: Replace the package without starting its services
      distribution_packages:
        state: upgraded
        upgrade: "{{ packages_upgrade }}"
        version: "{{ packages_version }}"
        services: "{{ __packages_services }}"
        bundle: "{{ __packages_directory if packages_bundle else '' }}"

  always:
    - name: Remove the unpacked bundle
      ansible.builtin.import_tasks: clean.yml
