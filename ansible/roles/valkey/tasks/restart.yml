---
- name: Apply pending restarts
  when: __valkey_pending | default([]) | length > 0 and not ansible_check_mode
  module_defaults:
    valkey_cluster: "{{ __valkey_module }}"
  block:
    - name: Restart one server at a time
      ansible.builtin.include_tasks: restart_pending.yml
