---
- name: Stop and disable the scheduler and the outbox relay
  ansible.builtin.include_role:
    name: service
  vars:
    service_set: scheduler
    service_user: "{{ scheduler_user }}"
    service_list: []
