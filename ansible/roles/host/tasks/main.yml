---
- name: Create the home directory
  ansible.builtin.import_tasks: home.yml

- name: Configure host names and the firewall
  ansible.builtin.import_tasks: configure.yml
