---
- name: Check the host
  ansible.builtin.import_tasks: preflight.yml
