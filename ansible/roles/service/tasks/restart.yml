---
# The progress display reads this fact.
- name: Record the services to stop
  ansible.builtin.set_fact:
    service_stopping: "{{ service_names }}"

- name: Restart {{ service_names | join(', ') or 'all services' }}
  service_control:
    backend: "{{ service_backend }}"
    home: "{{ service_home }}"
    services: "{{ service_names }}"
    state: restarted
