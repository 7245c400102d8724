---
# One line per completely installed release: id, whether it is current, and its number of processes.
- name: List the releases
  ansible.builtin.shell:
    executable: /bin/bash
    cmd: |
      set -o pipefail
      cd {{ release_directory | quote }} 2>/dev/null || exit 0
      for path in */*.json; do
        id="${path%%/*}"
        [ -s "$path" ] || continue
        current=no; [ "$(readlink current)" = "$id" ] && current=yes
        echo "$id $current $(grep -lsz "^{{ release_directory }}/$id/venv/" /proc/[0-9]*/cmdline | wc -l)"
      done | sort -u
  changed_when: false
  register: release_listing
