---
- name: Make the release's directory
  ansible.builtin.file:
    path: "{{ __release_path }}/wheels"
    state: directory
    mode: "0755"

- name: Unpack the wheels
  ansible.builtin.unarchive:
    src: "{{ release_archive }}"
    dest: "{{ __release_path }}/wheels"
    mode: "0644"

- name: Install the wheels, asking no index
  ansible.builtin.shell:
    executable: /bin/bash
    chdir: "{{ __release_path }}"
    cmd: "{{ lookup('ansible.builtin.file', 'install.sh') }}"
  environment:
    PYTHON: "{{ release_python }}"
  changed_when: true
