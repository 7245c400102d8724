---
# Asks every host all that tells whether `up` has anything to do there; clusterkit.ops.operations.baseline reads the answer.
- name: The services
  ansible.builtin.import_playbook: status.yml

- name: The files
  ansible.builtin.import_playbook: footprint.yml
