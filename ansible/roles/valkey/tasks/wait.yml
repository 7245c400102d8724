---
- name: Wait until the server has loaded its data
  valkey_cluster:
    state: ready
    timeout: "{{ valkey_failover_timeout }}"
  args: "{{ valkey_data.server }}"
