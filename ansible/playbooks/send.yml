---
# Prepares the hosts for a release without touching a service. For the variables see install.yml.
- name: The packages, without which the app may not be importable
  ansible.builtin.import_playbook: packages.yml

- name: The release
  ansible.builtin.import_playbook: install.yml
