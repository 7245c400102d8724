---
# Not reported as a change, because the directory is removed at the end of the role.
- name: Create the bundle's directory
  ansible.builtin.file:
    path: "{{ __packages_directory }}"
    state: directory
    mode: "0755"
  changed_when: false
  when: packages_bundle | length > 0

- name: Unpack the bundle
  ansible.builtin.unarchive:
    src: "{{ packages_bundle }}"
    dest: "{{ __packages_directory }}"
    owner: root
    group: root
  changed_when: false
  when: packages_bundle | length > 0
