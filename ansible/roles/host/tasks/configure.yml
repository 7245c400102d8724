---
- name: Write the host names and firewall rules
  host_network:
    cluster: "{{ host_cluster }}"
    names: "{{ host_names }}"
    openings: "{{ host_openings }}"
    operators: "{{ host_operators }}"
