---
# Reports this machine's address and the operators that the brokers' firewalls admit (clusterkit.ops.remote.reachability).
- name: Operators
  hosts: brokers
  gather_facts: false
  tasks:
    - name: Find the admitted operators
      preflight_host:
        home: "{{ cluster.home }}"
        cluster: "{{ cluster.name }}"
        service_backend: systemd
      failed_when: false
      vars:
        ansible_ssh_timeout: 5
      timeout: 30
      register: admitted_operators
