---
# Waits until the cluster can spare the servers of one host. Variables: those of servers.yml, and
#   maintained_host   the host
- name: Safety checks
  hosts: "{{ maintained_host | default('nobody') }}"
  any_errors_fatal: true
  tasks:
    - name: Query the host
      ansible.builtin.include_role:
        name: service
        tasks_from: status

    # A stopped server needs no safety check.
    - name: Record the running services
      ansible.builtin.set_fact:
        host_running: "{{ service_status | selectattr('state', 'equalto', 'RUNNING') | map(attribute='name') }}"

    - name: Check the size of the result store
      ansible.builtin.include_role:
        name: valkey
        tasks_from: check_size
      when: "'valkey' in host_running"

- name: Safety checks
  hosts: results
  any_errors_fatal: true
  tasks:
    - name: Wait until every result store is in sync
      ansible.builtin.include_role:
        name: valkey
        tasks_from: wait
      when: cluster.sentinel and 'valkey' in hostvars[maintained_host].host_running

- name: Safety checks
  hosts: "{{ maintained_host | default('nobody') }}"
  any_errors_fatal: true
  tasks:
    - name: Revive a broker that an interrupted run drained
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: revive
      when: "'rabbitmq' in host_running"

    - name: Wait until the broker is safe to stop
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: gate
      when: "'rabbitmq' in host_running"
