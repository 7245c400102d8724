---
- name: Remove the unpacked bundle
  ansible.builtin.file:
    path: "{{ __packages_directory }}"
    state: absent
  changed_when: false
  when: packages_bundle | length > 0
