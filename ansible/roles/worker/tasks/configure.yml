---
- name: Compute the pool sizes
  ansible.builtin.import_tasks: sizes.yml

# A fact, so that the template is resolved in this role and not in the role `service`.
- name: List one service per worker node
  ansible.builtin.set_fact:
    __worker_services: "{{ lookup('ansible.builtin.template', 'services.yml.j2') | from_yaml | default([], true) }}"
  no_log: true
