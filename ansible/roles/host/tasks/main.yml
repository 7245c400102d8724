---
- name: Write the CA certificate, host names and firewall rules
  host_network:
  args: "{{ host_data }}"

# Raw for speed: few hosts have it.
- name: Look for the log shipper of 1.0.0rc2
  ansible.builtin.raw: test -e /etc/systemd/system/clusterkit-logs.service && echo yes || true
  register: __host_log_shipper
  check_mode: false
  changed_when: false

- name: Remove the log shipper of 1.0.0rc2
  service_control:
    backend: "{{ service_backend }}"
    home: "{{ service_home }}"
    set: logs
    state: removed
  when: "'yes' in __host_log_shipper.stdout"
