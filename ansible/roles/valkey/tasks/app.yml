---
# Runs the store of the app `item`. It has no replica, so a change to its settings restarts it at once.
- name: Check that the data of an app's store fits its size
  valkey_cluster:
    state: fits
    size: "{{ valkey_data.apps[item].size }}"
  args: "{{ valkey_data.apps[item].server }}"

- name: Write the files of an app's store, and run it
  services:
  args: "{{ valkey_data.apps[item].service_set }}"

- name: Wait until the app's store is ready
  valkey_cluster:
    state: ready
  args: "{{ valkey_data.apps[item].server }}"
  when: not ansible_check_mode
