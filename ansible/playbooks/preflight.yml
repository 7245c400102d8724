---
# Checks hosts without changing them, and reports all problems at once.
#   cluster_preflight_hosts   the hosts to check (default: all)
- name: Preflight
  hosts: "{{ cluster_preflight_hosts | default('all') }}"
  roles:
    - role: preflight
