---
- name: Wait until the services have stayed up
  service_control:
    backend: "{{ service_backend }}"
    home: "{{ service_home }}"
    set: "{{ service_set | default('') }}"
    state: started
