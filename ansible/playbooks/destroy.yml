---
# Stops every service and removes everything that the kit created on the hosts. Debian packages stay installed.
- name: Destroy
  hosts: all
  tasks:
    - name: Stop and remove every service of the host
      ansible.builtin.include_role:
        name: service
        tasks_from: remove

    - name: Remove the cluster's host names and firewall rules
      host_network:
        cluster: "{{ cluster.name }}"
      when: cluster.on_hosts

    - name: Remove the cluster's settings for needrestart
      ansible.builtin.file:
        path: /etc/needrestart/conf.d/clusterkit.conf
        state: absent
      when: cluster.on_hosts

    # Raw, because a module would delete its own cached code while it runs.
    - name: Remove the Ansible module cache
      ansible.builtin.raw: rm -rf /var/cache/clusterkit
      changed_when: true
      when: cluster.on_hosts
