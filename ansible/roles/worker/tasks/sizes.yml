---
- name: Compute each worker node's pool size
  ansible.builtin.set_fact:
    __worker_size_files: "{{ lookup('ansible.builtin.template', 'sizes.yml.j2') | from_yaml | default([], true) }}"
