---
# Converges everything that does not run from a release.
# First, so that the start-up logs of the other services are shipped too.
- name: Logging
  ansible.builtin.import_playbook: log_shipping.yml

- name: The servers
  ansible.builtin.import_playbook: servers.yml

- name: The proxy
  ansible.builtin.import_playbook: proxy.yml

# After the proxy, whose certificate the Alertmanagers use with each other.
- name: Monitoring
  ansible.builtin.import_playbook: prometheus.yml
