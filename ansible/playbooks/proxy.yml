---
# Runs the reverse proxy that adds TLS and security headers to Flower. A private cluster has none.
- name: Proxy
  hosts: monitors
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Run the proxy in front of Flower
      ansible.builtin.include_role:
        name: proxy
      vars:
        proxy_home: "{{ cluster.home }}"
        proxy_address: "{{ cluster.addresses[inventory_hostname] }}"
        proxy_port: "{{ cluster.ports.flower }}"
        proxy_ca: "{{ cluster_pki.ca }}"
        proxy_certificate: "{{ cluster_pki.hosts[inventory_hostname].certificate }}"
        proxy_key: "{{ cluster_pki.hosts[inventory_hostname].key }}"
        proxy_backends: "{{ cluster_flower.backends }}"
        proxy_metrics_port: "{{ cluster_flower.metrics.port }}"
        proxy_prometheus_port: "{{ cluster.ports.prometheus if cluster.prometheus else 0 }}"
        proxy_users: "{{ cluster_secrets.flower if cluster.prometheus else {} }}"
        proxy_brokers: "{{ cluster_flower.brokers }}"
        proxy_broker_name: "{{ cluster.internal_names.brokers }}"
      when: cluster.tls
