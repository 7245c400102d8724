---
# Starts or stops shipping service logs to the inventory's collector.
- name: Logging
  hosts: "{{ cluster_plays.logs | default('all') }}"
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Start or stop log shipping
      ansible.builtin.import_role:
        name: logs
      when: cluster.systemd
