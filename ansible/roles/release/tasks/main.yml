---
- name: Look whether the release is there
  ansible.builtin.import_tasks: read.yml

- name: Install the release
  ansible.builtin.include_tasks: install.yml
  when: release_manifest.stdout | length == 0

- name: Check that the app can be imported
  ansible.builtin.include_tasks: import.yml
  when: release_manifest.rc == 2

# Nobody could submit such a task. The command clusterkit says which tasks they are.
- name: Check that the queues of its tasks are there
  ansible.builtin.assert:
    quiet: true
    that: __release_lacks | length == 0
    fail_msg: "The release has tasks for queues that are not there: {{ __release_lacks | join(', ') }}."

# Messages for a missing task would become dead letters.
- name: Check that the release has the required tasks
  ansible.builtin.assert:
    quiet: true
    that: __release_missing | length == 0
    fail_msg: "The release lacks these tasks: {{ __release_missing | join(', ') }}."

- name: Point at the release
  ansible.builtin.include_tasks: switch.yml
  when: release_switch and release_manifest.rc != 0
