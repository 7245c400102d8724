---
# Raw: starting a module on every host takes longer than the rest of a release's last play.
- name: Update the `current` link
  ansible.builtin.raw: >-
    cd {{ release_directory | quote }} && test -d {{ release_id | quote }}
    && { test "$(readlink current)" = {{ release_id | quote }} || { ln -sfT {{ release_id | quote }} current && echo switched; }; }
  register: __release_link
  changed_when: "'switched' in __release_link.stdout"
