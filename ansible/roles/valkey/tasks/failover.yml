---
- name: Fail over to another server
  valkey_cluster:
    state: replica
  module_defaults:
    valkey_cluster: "{{ __valkey_module }}"
  when: __valkey_replicated
