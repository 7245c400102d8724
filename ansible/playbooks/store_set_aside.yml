---
# Restarts the result store of store_host without its damaged files, which are kept in the folder store_kept.
# With store_cut, the name of a damaged file of commands, the store keeps its data up to the damage.
# store_programs has the possible paths of the server.
- name: Set the result store's damaged files aside
  hosts: "{{ store_host | default([]) }}"
  vars:
    service_names: [valkey]
  tasks:
    - name: Stop the result store
      ansible.builtin.include_role:
        name: service
        tasks_from: stop

    - name: Keep the damaged files
      ansible.builtin.shell:
        chdir: "{{ cluster.home }}/valkey"
        cmd: |
          set -eu
          kept={{ store_kept | quote }} cut={{ store_cut | quote }}
          if [ -z "$cut" ]; then
            mv -T appendonlydir "$kept"
          else
            for server in {{ store_programs | map('quote') | join(' ') }}; do [ ! -e "$server" ] || break; done
            mkdir "$kept"
            cp -aT appendonlydir "$kept"
            sync "$kept"/* "$kept" .
            "${server%-server}-check-aof" --fix "appendonlydir/$cut" <<END
          y
          END
            sync "appendonlydir/$cut"
          fi
          sync .
      changed_when: true

    - name: Start the result store
      ansible.builtin.include_role:
        name: service
        tasks_from: restart
