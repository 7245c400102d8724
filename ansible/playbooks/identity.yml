---
# Reads each host's CA certificate, which identifies its cluster (clusterkit.ops.state.identity).
- name: Identity
  hosts: all
  tasks:
    # Raw, because a blank host may have no Python. For `sleep`, see status.yml.
    - name: Read the host's CA certificate
      ansible.builtin.raw: if test -e {{ cluster.home | quote }}/ca.pem; then cat {{ cluster.home | quote }}/ca.pem; fi && sleep 0
      changed_when: false
      when: cluster.has_ca
      register: identity_ca
