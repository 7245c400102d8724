---
- name: Query the services
  service_control:
    backend: "{{ service_backend }}"
    home: "{{ service_home }}"
  register: __service_found

- name: Record the status
  ansible.builtin.set_fact:
    service_status: "{{ __service_found.services }}"
