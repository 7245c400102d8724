---
- name: Find the master
  valkey_cluster:
    state: query
  args: "{{ valkey_data.server }}"
  when: valkey_data.replicated
  register: __valkey_queried

- name: Write the server's files, and run it
  services:
    files: "{{ valkey_data.service_set.files + __valkey_first_files }}"
    # Restarting all at once would be an outage; restart.yml restarts them one at a time.
    restart: false
    # A single new server has no data to fail on, and the check below takes less than its `start_seconds`.
    wait: "{{ valkey_data.replicated or not cluster_is_new | default(false) }}"
  args: "{{ valkey_data.service_set }}"
  register: __valkey_applied

- name: Prepare the pending restarts
  ansible.builtin.include_tasks: pending.yml
  when: __valkey_applied.pending | length > 0 and not ansible_check_mode

# Not a handler, which would run after the services that need the server have started.
- name: Wait until the server is ready
  valkey_cluster:
    state: ready
  args: "{{ valkey_data.server }}"
  # A server with a pending restart may still have old passwords or certificates.
  when: __valkey_pending | default([]) | length == 0 and not ansible_check_mode
