---
- name: Write the CA certificate, host names and firewall rules
  host_network:
  args: "{{ host_data }}"
