---
# A fact, so that the templates are resolved in this role and not in the role `service`.
- name: List one service and one file of options per Flower
  ansible.builtin.set_fact:
    __flower_made: "{{ lookup('ansible.builtin.template', 'instances.yml.j2') | from_yaml }}"
  no_log: true
