---
- name: Query versions of {{ packages_upgrade }}
  become: true
  block:
    - name: Upload the bundle
      ansible.builtin.import_tasks: unpack.yml

    - name: Query the package's available versions
      distribution_packages:
        state: inspected
        upgrade: "{{ packages_upgrade }}"
        bundle: "{{ __packages_directory if packages_bundle else '' }}"
      register: packages_offer

  always:
    - name: Remove the unpacked bundle
      ansible.builtin.import_tasks: clean.yml
