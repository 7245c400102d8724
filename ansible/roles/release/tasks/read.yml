---
# No output: the release has to be installed. Exit code 2: the app has not been imported with these inputs.
# Exit code 0: `current` points at the release already.
- name: Read the release's task names
  ansible.builtin.shell:
    executable: /bin/sh
    cmd: >-
      cat {{ __release_manifest | quote }} &&
      [ "$(cat {{ __release_inputs_file | quote }})" = {{ __release_inputs }} ] || exit 2;
      [ "$(readlink {{ (release_directory ~ '/current') | quote }})" = {{ release_id | quote }} ]
  check_mode: false
  changed_when: false
  failed_when: false
  register: release_manifest
