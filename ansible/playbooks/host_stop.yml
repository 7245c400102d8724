---
# Stops every service of one host. They stay enabled, so a reboot starts them. Variables: those of host_gates.yml.
# Also waits for the nodes of an earlier release, which may still run tasks.
- name: Stop the worker nodes
  hosts: "{{ maintained_host | default('nobody') }}"
  any_errors_fatal: true
  tasks:
    - name: Stop the worker nodes of the host
      ansible.builtin.include_role:
        name: service
        tasks_from: stop
      vars:
        service_set: workers

# Again, because the tasks may have taken hours.
- name: Safety checks
  ansible.builtin.import_playbook: host_gates.yml

- name: Stop the other services
  hosts: "{{ maintained_host | default('nobody') }}"
  any_errors_fatal: true
  tasks:
    - name: Make the host's result store a replica
      ansible.builtin.include_role:
        name: valkey
        tasks_from: failover
      when: "'valkey' in host_running"

    - name: Move the broker's queue leaders and clients to other hosts
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: drain
      when: "'rabbitmq' in host_running"

    # By name, because stopping all services would also disable them.
    - name: Stop the services of the host
      ansible.builtin.include_role:
        name: service
        tasks_from: stop
      vars:
        service_names: "{{ service_status | map(attribute='name') }}"
      when: service_status | length > 0
