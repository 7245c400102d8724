---
- name: Stop and disable the worker nodes
  ansible.builtin.include_role:
    name: service
  vars:
    service_set: workers
    service_user: "{{ worker_user }}"
    service_list: []
