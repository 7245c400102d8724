---
# A restart undoes a `maxmemory` that was raised by hand.
- name: Check that the result store's data fits its deployed size
  valkey_cluster:
    state: fits
  args: "{{ valkey_data.server }}"
