---
- name: Write the cluster file and the app's variables, with which it is imported
  file_set:
    files: "{{ [__release_cluster_file] + ([__release_variables_file] if release_app_environment else []) }}"
  vars:
    __release_cluster_file:
      path: "{{ __release_path }}/cluster-file"
      content: "{{ release_cluster_file | to_json }}"
      mode: "0644"
    __release_variables_file:
      path: "{{ __release_variables }}"
      content: "{{ release_app_environment }}"

# An app that cannot be imported fails here, before any service is switched to it; the kit tells it from
# other failures by this task's name.
- name: Import the app once
  ansible.builtin.shell:
    executable: /bin/bash
    chdir: "{{ __release_path }}"
    cmd: |
      {% if release_app_environment %}
      exec <{{ __release_variables | quote }}
      rm {{ __release_variables | quote }}
      {% endif %}
      {{ __release_import_command }}
  register: __release_import
  changed_when: false

- name: Note the release's task names
  file_set:
    files:
      - path: "{{ __release_manifest }}"
        content: "{{ __release_import.stdout }}"
        mode: "0644"
      # For the owner alone: the app's secrets are among the inputs.
      - path: "{{ __release_inputs_file }}"
        content: "{{ __release_inputs }}"
        mode: "0600"

# Not the one before this, nor this one, nor one that workers still have tasks of to finish.
- name: Drop the releases of long ago
  ansible.builtin.shell:
    executable: /bin/bash
    chdir: "{{ release_directory }}"
    cmd: |
      set -o pipefail
      find . -mindepth 1 -maxdepth 1 -type d ! -name {{ release_id }} ! -name "$(readlink current)" -printf '%T@ %f\n' |
        sort -rn | tail -n +{{ [release_keep | int - 1, 1] | max }} | cut -d ' ' -f 2 |
        while read -r id; do
          pgrep --full "^{{ release_directory }}/$id/venv/" >/dev/null || rm -rf -- "$id"
        done
  changed_when: false

- name: Read what was noted
  ansible.builtin.import_tasks: read.yml
