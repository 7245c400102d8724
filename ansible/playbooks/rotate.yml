---
# Deploys certificates, the CA and users. The servers reload them without a restart.
- name: The packages
  ansible.builtin.import_playbook: packages.yml

- name: The servers
  ansible.builtin.import_playbook: servers.yml

- name: The proxy
  ansible.builtin.import_playbook: proxy.yml
