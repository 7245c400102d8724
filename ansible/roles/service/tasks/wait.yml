---
- name: Wait until the services have stayed up
  service_control:
    backend: "{{ service_backend }}"
    home: "{{ service_home }}"
    set: "{{ service_set | default('') }}"
    state: started
    ready_files: "{{ service_ready_files | default({}) }}"
    timeout: "{{ service_start_timeout }}"
