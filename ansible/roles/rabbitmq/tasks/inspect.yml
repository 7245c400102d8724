---
- name: Inspect the node and its data
  rabbitmq_node:
    state: inspected
    port: "{{ rabbitmq_port }}"
    directory: "{{ __rabbitmq_directory }}"
    cookie: "{{ rabbitmq_cookie }}"
  args: "{{ __rabbitmq_member_arguments }}"
  register: __rabbitmq_found

# Uses the other hosts' results too: a node that lost its data must not start outside its cluster.
- name: Check that the node would start in this cluster
  rabbitmq_node:
    state: startable
    directory: "{{ __rabbitmq_directory }}"
    program: "{{ '' if ansible_check_mode else rabbitmq_server }}" # check mode has not installed it
    found: "{{ rabbitmq_members | map(attribute='name') | select('in', ansible_play_hosts) | map('extract', hostvars, '__rabbitmq_found') }}"
  args: "{{ __rabbitmq_member_arguments }}"
  when: not __rabbitmq_found.ready
