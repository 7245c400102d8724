---
# Converges everything that does not run from a release.
- name: The servers
  ansible.builtin.import_playbook: servers.yml

- name: The proxy
  ansible.builtin.import_playbook: proxy.yml

# After the proxy, whose certificate the Alertmanagers use with each other.
- name: Monitoring
  ansible.builtin.import_playbook: prometheus.yml
