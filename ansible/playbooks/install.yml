---
# Installs a release on the hosts that run it, and imports the app there. No service changes.
- name: The packages, without which the app may not be importable
  ansible.builtin.import_playbook: packages.yml

- name: Release
  hosts: "{{ cluster_plays.release | default('workers:schedulers:monitors') }}"
  any_errors_fatal: true
  roles:
    - role: release
