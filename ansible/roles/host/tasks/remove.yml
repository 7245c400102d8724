---
- name: Remove the host names and firewall rules
  host_network:
    cluster: "{{ host_cluster }}"
