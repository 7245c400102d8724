---
# Replaces install.yml on a new cluster, which has nothing to protect: the release is installed while the broker boots.
# converge.yml declares the queues afterwards, because they may come from the app.
- name: The packages
  ansible.builtin.import_playbook: packages.yml

- name: Start the servers
  ansible.builtin.import_playbook: servers_start.yml
  vars:
    cluster_is_new: true

- name: Release
  hosts: "{{ cluster_plays.release | default('workers:schedulers:monitors') }}"
  any_errors_fatal: true
  # The brokers must finish joining. After a failure, install.yml runs and reports it.
  ignore_errors: true # noqa: ignore-errors
  roles:
    - role: release

- name: Wait for the servers
  ansible.builtin.import_playbook: servers_ready.yml
