---
# Runs the reverse proxy that adds TLS and security headers to Flower. A private cluster has none.
- name: Proxy
  hosts: "{{ cluster_plays.proxy | default('monitors') }}"
  any_errors_fatal: true
  tasks:
    - name: Run the proxy in front of Flower
      ansible.builtin.include_role:
        name: proxy
      when: cluster.on_hosts
