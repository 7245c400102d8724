---
- name: Remove the files of the node
  ansible.builtin.file:
    path: "{{ __rabbitmq_directory }}"
    state: absent

- name: Remove the node's commands
  ansible.builtin.file:
    path: "{{ item.path }}"
    state: absent
  loop: "{{ __rabbitmq_command_files }}"
  loop_control:
    label: "{{ item.path }}"
