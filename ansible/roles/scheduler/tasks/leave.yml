---
- name: Stop and disable the scheduler
  services:
    backend: "{{ service_backend }}"
    home: "{{ service_home }}"
    log_directory: "{{ service_log_directory }}"
    supervisor_bin: "{{ service_supervisor_bin }}"
    set: scheduler
    services: []
