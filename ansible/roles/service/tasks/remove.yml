---
- name: Stop all services
  ansible.builtin.import_tasks: stop.yml

- name: Remove all services
  service_control:
    backend: "{{ service_backend }}"
    home: "{{ service_home }}"
    state: removed

# A local cluster's home holds Ansible's own files, so clusterkit removes it afterwards.
- name: Remove the cluster's home
  ansible.builtin.file:
    path: "{{ service_home }}"
    state: absent
  when: service_backend == 'systemd'
