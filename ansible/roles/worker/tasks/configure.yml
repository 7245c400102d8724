---
- name: Count the cores, and look whether the release can say that it is alive
  host_resources:
    files: "{{ __worker_programs | dirname }}/lib/python3*/site-packages/clusterkit/runtime/*/watchdog.py"
  register: __worker_resources

- name: Work out the sizes
  ansible.builtin.import_tasks: sizes.yml

# As a fact, so that the template is looked for here and not in the role that uses the list.
- name: List one service per worker node
  ansible.builtin.set_fact:
    __worker_services: "{{ lookup('ansible.builtin.template', 'services.yml.j2') | from_yaml | default([], true) }}"
  no_log: true
