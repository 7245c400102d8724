---
# Runs what `clusterkit dev` needs beside the app, without a release. For the variables see up.yml.
- name: The packages
  ansible.builtin.import_playbook: packages.yml

- name: The servers
  ansible.builtin.import_playbook: servers.yml

- name: Flower
  hosts: monitors
  any_errors_fatal: true
  roles:
    - role: flower
