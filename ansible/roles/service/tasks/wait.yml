---
- name: Wait until all services have stayed up
  service_control:
    backend: "{{ service_backend }}"
    home: "{{ service_home }}"
    state: started
    timeout: "{{ service_start_timeout }}"
