---
# Flower and the exporter import nothing of the app. They have their own environment, so a change to the app restarts
# neither. A release of an earlier kit has them among its dependencies, or is its own environment. If it has no exporter,
# the newest release that has one serves the metrics.
- name: Find the environments of Flower and the metrics exporter
  ansible.builtin.shell:
    executable: /bin/sh
    chdir: "{{ flower_release_directory }}"
    cmd: |
      environment() {
        link=$(readlink "$1/environment") && echo "${link#../}" || echo "$1"
      }
      environment {{ flower_release | quote }}
      for id in {{ flower_release | quote }} $(ls -t --ignore=current); do
        ls "$id"/venv/lib/python3*/site-packages/clusterkit/runtime/exporter.py >/dev/null 2>&1 && environment "$id" && break
      done
      exit 0
  register: __flower_found
  check_mode: false
  changed_when: false
  failed_when: false

- name: Render the options of each Flower
  ansible.builtin.import_tasks: configure.yml

- name: Run Flower
  ansible.builtin.import_tasks: service.yml
