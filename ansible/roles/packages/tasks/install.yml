---
- name: Install the packages
  become: true
  block:
    - name: Upload the bundle
      ansible.builtin.import_tasks: unpack.yml

    - name: Install the packages without starting their services
      distribution_packages:
        packages: "{{ packages_data.packages }}"
        services: "{{ __packages_services }}"
        bundle: "{{ __packages_directory if packages_bundle else '' }}"
      register: packages_installed

  always:
    - name: Remove the unpacked bundle
      ansible.builtin.import_tasks: clean.yml
