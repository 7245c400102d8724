---
# A node that exits at boot is reported from here with its log, long before the wait for its cluster would time out.
- name: Check that the node has stayed up
  ansible.builtin.include_role:
    name: service
    tasks_from: wait
    rolespec_validate: false
  vars:
    service_home: "{{ rabbitmq_home }}"
    service_set: rabbitmq
  when: __rabbitmq_unchecked and not ansible_check_mode

# One that runs and does not answer may have been drained by a restart that was interrupted.
- name: Let a drained node serve again
  ansible.builtin.include_tasks: revive.yml
  when: not ansible_check_mode and not __rabbitmq_started and not __rabbitmq_found.ready

# In check mode a node that would have to be started or restarted first cannot be asked.
- name: Bring the node into its cluster
  when: not ansible_check_mode and (__rabbitmq_started or not __rabbitmq_found.ready)
  block:
    - name: Wait until the node accepts clients, and the cluster is whole
      rabbitmq_node:
        state: joined
        port: "{{ rabbitmq_port }}"
        timeout: "{{ rabbitmq_start_timeout }}"
        log_file: "{{ __rabbitmq_log }}"
      args: "{{ __rabbitmq_member_arguments }}"
      register: __rabbitmq_joined
  # Another host's failure brings a node here as well that has joined.
  rescue:
    - name: Stop a new node that is not in its cluster
      ansible.builtin.include_tasks: apart.yml
      when: __rabbitmq_joined is failed and not __rabbitmq_found.data and rabbitmq_members | length > 1

    - name: Say why
      ansible.builtin.fail:
        msg: "{{ __rabbitmq_joined.msg }}"
      when: __rabbitmq_joined is failed
