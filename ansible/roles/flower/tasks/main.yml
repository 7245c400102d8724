---
# After a rollback to a release that was built before the kit had an exporter, the newest one that has it serves the metrics.
- name: Find a release that has the metrics exporter
  ansible.builtin.shell:
    executable: /bin/sh
    chdir: "{{ flower_release_directory }}"
    cmd: |
      for id in {{ flower_release | quote }} $(ls -t --ignore=current); do
        ls "$id"/venv/lib/python3*/site-packages/clusterkit/runtime/exporter.py >/dev/null 2>&1 && exec echo "$id"
      done
      exit 0
  register: __flower_exporter
  check_mode: false
  changed_when: false
  failed_when: false

- name: Fill in the options of each Flower
  ansible.builtin.import_tasks: configure.yml

- name: Run Flower
  ansible.builtin.import_tasks: service.yml
