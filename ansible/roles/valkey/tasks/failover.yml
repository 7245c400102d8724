---
- name: Ensure that the server is a replica and in sync
  valkey_cluster:
    state: replica
    timeout: "{{ valkey_failover_timeout }}"
  args: "{{ valkey_data.server }}"
  when: valkey_data.replicated
