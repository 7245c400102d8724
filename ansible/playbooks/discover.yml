---
# Measures each host's resources for discover_seconds. discover_processes maps host -> service name -> process id.
- name: Resources
  hosts: all
  tasks:
    - name: Measure the host's resources
      host_resources:
        seconds: "{{ discover_seconds }}"
        processes: "{{ discover_processes[inventory_hostname] | default({}) }}"
      register: measured_resources
