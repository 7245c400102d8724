---
# Role variables, derived from the extra variables that servers.yml lists.
valkey_server: "{{ packages_result.programs['valkey-server'] }}"
valkey_home: "{{ cluster.home }}"
valkey_log_directory: "{{ service_log_directory }}"
valkey_address: "{{ cluster.addresses[inventory_hostname] }}"
valkey_addresses: "{{ cluster.groups.results | map('extract', cluster.addresses) }}"
valkey_port: "{{ cluster.ports.results }}"
valkey_sentinel_port: "{{ cluster.ports.sentinel }}"
valkey_tls: "{{ cluster.tls }}"
valkey_certificate: "{{ {'ca': cluster_pki.ca} | combine(cluster_pki.hosts[inventory_hostname]) if cluster.tls else {} }}"
valkey_users: "{{ cluster_result_users }}"
valkey_passwords: "{{ cluster_secrets.results }}"
