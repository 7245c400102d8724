---
# Raw: starting a module on every host takes longer than the rest of a release's last play.
# `sync .` flushes only this directory.
- name: Update the `current` link
  ansible.builtin.raw: >-
    cd {{ release_data.directory | quote }} && id={{ release_data.id | quote }} && test -d "$id"
    && { test "$(readlink current)" = "$id" || { ln -sfT "$id" current && sync . && echo switched; }; }
  register: __release_link
  changed_when: "'switched' in __release_link.stdout"
