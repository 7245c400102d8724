---
- name: Download another version of {{ packages_upgrade }}
  become: true
  block:
    - name: Upload the bundle
      ansible.builtin.import_tasks: unpack.yml

    - name: Download the package and its dependencies
      distribution_packages:
        state: fetched
        upgrade: "{{ packages_upgrade }}"
        version: "{{ packages_version }}"
        bundle: "{{ __packages_directory if packages_bundle else '' }}"
