---
# Unlike failover.yml, this does not wait on a replica that is out of sync: a restart may repair it.
- name: Find the master
  valkey_cluster:
    state: query
  args: "{{ valkey_data.server }}"
  register: __valkey_queried

- name: Move the master to another host
  ansible.builtin.import_tasks: failover.yml
  when: __valkey_queried.master == valkey_data.server.address
