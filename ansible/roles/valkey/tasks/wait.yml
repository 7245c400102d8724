---
- name: Wait until the server has loaded its data
  valkey_cluster:
    state: ready
  args: "{{ valkey_data.server }}"
