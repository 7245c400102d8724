---
# Starts the stopped services of one host, and waits until its servers have caught up. Changes no file.
# Variables: those of host_gates.yml.
- name: Start the services
  hosts: "{{ maintained_host | default('nobody') }}"
  any_errors_fatal: true
  vars:
    __drained: "{{ inventory_hostname not in cluster.working_hosts }}"
  tasks:
    - name: Query the host
      ansible.builtin.include_role:
        name: service
        tasks_from: status

    - name: Start the stopped services
      ansible.builtin.include_role:
        name: service
        tasks_from: restart
      vars:
        service_names: >-
          {{ service_status | rejectattr('state', 'in', ['RUNNING', 'STARTING', 'RETIRING'])
             | rejectattr('set', 'equalto', 'workers' if __drained else '') | map(attribute='name') }}
      when: service_names | length > 0

    - name: Wait until the broker has caught up
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: rejoin
      when: inventory_hostname in cluster_roles.rabbitmq

    - name: Wait until the result store has caught up
      ansible.builtin.include_role:
        name: valkey
        tasks_from: wait
      vars:
        valkey_failover_timeout: 600 # a replica that was away needs a full copy of the data
      when: inventory_hostname in cluster_roles.valkey
