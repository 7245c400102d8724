---
# Collects what clusterkit.ops.operations.deploy.baseline needs to decide whether `up` has anything to change.
- name: The services
  ansible.builtin.import_playbook: status.yml

- name: The files
  ansible.builtin.import_playbook: footprint.yml
