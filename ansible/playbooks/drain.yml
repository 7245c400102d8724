---
# Stops and disables the worker nodes of drained_host. `up` starts them again.
- name: Stop the worker nodes
  hosts: "{{ drained_host | default('nobody') }}"
  any_errors_fatal: true
  tasks:
    - name: List the services
      ansible.builtin.include_role:
        name: service
        tasks_from: status

    # The progress display reads this fact.
    - name: Record the services to stop
      ansible.builtin.set_fact:
        service_stopping: "{{ service_status | selectattr('set', 'equalto', 'workers') | map(attribute='name') }}"

    - name: Stop the worker nodes of the host
      ansible.builtin.include_role:
        name: worker
        tasks_from: leave
