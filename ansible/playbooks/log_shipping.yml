---
# Starts or stops shipping service logs to the inventory's collector.
#   cluster_log_environment   the OpenTelemetry variables, as base64-encoded JSON
- name: Logs to a collector
  hosts: all
  gather_facts: false
  any_errors_fatal: true
  tasks:
    # Raw for speed: few clusters have a collector.
    - name: Check whether log shipping is installed
      ansible.builtin.raw: test -e /etc/systemd/system/clusterkit-logs.service && echo yes || true
      register: log_shipping_before
      check_mode: false
      changed_when: false
      when: cluster.tls and not cluster.logs

    - name: Start or stop log shipping
      ansible.builtin.include_role:
        name: logs
      vars:
        logs_collector: "{{ cluster.logs }}"
        logs_cluster: "{{ cluster.name }}"
        logs_home: "{{ cluster.home }}"
        logs_environment: "{{ cluster_log_environment | b64decode | from_json }}"
      when: cluster.tls and (cluster.logs | length > 0 or 'yes' in log_shipping_before.stdout)
