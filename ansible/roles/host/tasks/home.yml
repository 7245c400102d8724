---
# The CA certificate is public. The file `cluster` keeps a second cluster off the host.
- name: Create the cluster's home with its name and CA certificate
  file_set:
    owner: root
    directories:
      - path: "{{ host_home }}"
        mode: "0755"
    files:
      - path: "{{ host_home }}/cluster"
        content: "{{ host_cluster }}\n"
        mode: "0644"
      - path: "{{ host_home }}/ca.pem"
        content: "{{ host_ca }}"
        mode: "0644"
