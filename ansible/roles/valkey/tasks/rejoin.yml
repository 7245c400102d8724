---
- name: Wait until the server is the master or in sync
  valkey_cluster:
    state: ready
    timeout: "{{ valkey_failover_timeout }}"
  args: "{{ valkey_data.server }}"
