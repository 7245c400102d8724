---
# An app that cannot be imported fails here, before any service is switched to it.
- name: Install the release and import the app
  release_install:
    directory: "{{ release_directory }}"
    id: "{{ release_id }}"
    archive: "{{ release_archive }}"
    app: "{{ release_app }}"
    cluster_file: "{{ release_cluster_file | to_json(sort_keys=true) }}"
    app_environment: "{{ release_app_environment }}"
    outbox: "{{ release_outbox }}"
    user: "{{ release_user }}"
    helpers: "{{ release_helpers }}"
    keep: "{{ release_keep }}"
  register: release_result

# Such a task could not be submitted. clusterkit lists the affected tasks.
- name: Check that the queues of the release's tasks exist
  ansible.builtin.assert:
    quiet: true
    that: release_queues | length == 0 or (__release_lacks + __release_misplaced) | length == 0
    fail_msg: >-
      The release routes tasks to queues that do not exist, or async tasks to gevent or eventlet nodes:
      {{ (__release_lacks + __release_misplaced) | join(', ') }}.
  when: release_result.manifest is defined # check mode does not import the app
  tags: activation

# Messages for a missing task would become dead letters.
- name: Check that the release has the required tasks
  ansible.builtin.assert:
    quiet: true
    that: __release_missing | length == 0
    fail_msg: "The release lacks these tasks: {{ __release_missing | join(', ') }}."
  when: release_result.manifest is defined
  tags: activation

- name: Switch to the release
  ansible.builtin.import_tasks: switch.yml
  when: release_switch and not release_result.current
  tags: activation
