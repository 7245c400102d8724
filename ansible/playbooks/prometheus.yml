---
# Runs Prometheus and Alertmanager, or stops them if the inventory no longer has `prometheus: true`.
- name: Monitoring
  hosts: "{{ cluster_plays.prometheus | default('monitors') }}"
  any_errors_fatal: true
  tasks:
    - name: Run Prometheus and Alertmanager
      ansible.builtin.include_role:
        name: prometheus
      when: cluster.on_hosts
