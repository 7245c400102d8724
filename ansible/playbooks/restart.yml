---
# Rolling restart of cluster_services (empty: all). A broker or the store's master restarts only when that is safe.
# Variables: those of servers.yml.
- name: Find the services
  hosts: all
  any_errors_fatal: true
  tasks:
    - name: Query the host
      ansible.builtin.include_role:
        name: service
        tasks_from: status

    - name: Check that each service exists on some host
      vars:
        __known: "{{ ansible_play_hosts | map('extract', hostvars, 'service_status') | flatten | map(attribute='service') | unique | sort }}"
        __names: "{{ ansible_play_hosts | map('extract', hostvars, 'service_status') | flatten | map(attribute='name') }}"
        __unknown: "{{ cluster_services | difference(__known) | difference(__names) }}"
      ansible.builtin.assert:
        quiet: true
        that: __unknown | length == 0
        fail_msg: "there is no service {{ __unknown | join(', ') }}; there are: {{ __known | join(', ') or 'none' }}"
      run_once: true

    - name: Check the size of the result store
      ansible.builtin.include_role:
        name: valkey
        tasks_from: check_size
      when:
        - inventory_hostname in cluster_roles.valkey
        - cluster_services | length == 0 or 'valkey' in cluster_services

    # On all hosts, before the first broker's safety check.
    - name: Revive a broker that an interrupted run drained
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: revive
      when:
        - service_status | selectattr('name', 'equalto', 'rabbitmq') | map(attribute='state') | list == ['RUNNING']
        - cluster_services | length == 0 or 'rabbitmq' in cluster_services

- name: Restart
  hosts: all
  serial: 1
  # Stop at the first host whose services do not restart.
  any_errors_fatal: true
  vars:
    __drained: "{{ inventory_hostname not in cluster.working_hosts }}"
    # Skip retiring worker nodes, which must not return, and those of a drained host, which would consume again.
    __here: >-
      {{ service_status | rejectattr('state', 'equalto', 'RETIRING') | rejectattr('set', 'equalto', 'workers' if __drained else '') }}
    __wanted: >-
      {{ __here | map(attribute='name') | list if not cluster_services else
         ((__here | selectattr('name', 'in', cluster_services)) + (__here | selectattr('service', 'in', cluster_services)))
         | map(attribute='name') | unique }}
    # A stopped broker needs no safety check.
    __broker_runs: "{{ service_status | selectattr('name', 'equalto', 'rabbitmq') | map(attribute='state') | list == ['RUNNING'] }}"
    __broker: "{{ __wanted | intersect(['epmd', 'rabbitmq']) if __broker_runs else [] }}"
    __others: "{{ __wanted | difference(__broker) }}"
    valkey_failover_timeout: "{{ broker_gate_timeout | default(120) }}"
    __store_runs: "{{ service_status | selectattr('name', 'equalto', 'valkey') | map(attribute='state') | list == ['RUNNING'] }}"
    __store: "{{ cluster.sentinel and __store_runs and 'valkey' in __wanted }}"
  tasks:
    - name: Restart the broker of the host
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: restart
      vars:
        rabbitmq_pending: "{{ __broker }}"
        rabbitmq_restart_timeout: "{{ broker_gate_timeout | default(120) }}"
      when: __broker | length > 0

    # Otherwise Sentinel could promote a replica that has no data.
    - name: Make the host's result store a replica
      ansible.builtin.include_role:
        name: valkey
        tasks_from: step_down
      when: __store

    - name: Restart services of the host
      ansible.builtin.include_role:
        name: service
        tasks_from: restart
      vars:
        service_names: "{{ __others }}"
      when: __others | length > 0

    - name: Wait until the host's result store is in sync
      ansible.builtin.include_role:
        name: valkey
        tasks_from: failover
      when: __store

    - name: Wait until a single result store has loaded its data
      ansible.builtin.include_role:
        name: valkey
        tasks_from: wait
      when: not cluster.sentinel and 'valkey' in __wanted and inventory_hostname in cluster_roles.valkey
