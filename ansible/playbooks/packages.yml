---
# Installs the Debian packages that servers and releases need.
- name: Packages
  hosts: "{{ cluster_plays.packages | default('all') }}"
  any_errors_fatal: true
  roles:
    - role: packages
      packages_bundle: "{{ cluster_bundle or packages_data.bundle }}"
  tasks:
    - name: Validate the receivers of alerts
      ansible.builtin.include_role:
        name: prometheus
        tasks_from: trial
      when: "'trial' in cluster_roles.get('prometheus', {}).get(inventory_hostname, {})"
