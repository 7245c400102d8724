---
# Role variables, derived from the extra variables that up.yml lists.
prometheus_home: "{{ cluster.home }}"
prometheus_files: "{{ cluster_prometheus }}"
prometheus_address: "{{ cluster.addresses[inventory_hostname] }}"
prometheus_page: "https://{{ prometheus_address }}:{{ cluster.ports.flower }}/prometheus"
prometheus_port: "{{ cluster.ports.prometheus }}"
prometheus_alertmanager_port: "{{ cluster.ports.alertmanager }}"
prometheus_peer_port: "{{ cluster.ports.alertmanager_peers }}"
prometheus_peers: "{{ cluster.groups.monitors | difference([inventory_hostname]) | map('extract', cluster.addresses) }}"
