---
# Starts the node without waiting for it. Run join.yml if rabbitmq_joining, then restart.yml if rabbitmq_pending.
- name: Inspect the node and its data
  rabbitmq_node:
    state: inspected
  args: "{{ rabbitmq_data.node }}"
  register: __rabbitmq_found

# Uses the other hosts' results too: a node that lost its data must not start outside its cluster.
- name: Check that the node would start in this cluster
  rabbitmq_node:
    state: startable
    program: "{{ '' if ansible_check_mode else rabbitmq_data.program }}" # check mode has not installed it
    found: "{{ rabbitmq_data.hosts | select('in', ansible_play_hosts) | map('extract', hostvars, '__rabbitmq_found') }}"
  args: "{{ rabbitmq_data.node }}"
  when: not __rabbitmq_found.ready

# On every host, before any host changes. Check mode also reports the settings that are removed.
- name: Try the inventory's settings on a temporary node
  server_trial:
  args: "{{ rabbitmq_data.trial }}"
  when: ansible_check_mode or rabbitmq_data.trial.lines | length > 0 or rabbitmq_data.trial.plugins | length > 1

- name: Write the node's files, and run epmd and the node
  services:
    wait: false
  args: "{{ rabbitmq_data.service_set }}"
  register: __rabbitmq_applied

- name: Apply the changes to the node
  ansible.builtin.include_tasks: changed.yml
  when: not ansible_check_mode and (__rabbitmq_applied.changed or __rabbitmq_applied.pending | length > 0 or not __rabbitmq_found.ready)

# In every run, because a failed run may have written the files without loading them. Open connections keep their
# timeout and certificate; a worker node whose time limit changed reconnects anyway.
- name: Load the consumer timeout and the certificate
  ansible.builtin.command:
    argv: ["{{ service_home }}/bin/rabbitmqctl", --quiet, --timeout, "60", eval, "{{ rabbitmq_data.reload }}"]
  register: __rabbitmq_loaded
  changed_when: __rabbitmq_loaded.stdout | trim == 'true'
  # rabbitmqctl refuses a node with an expired certificate. The node rereads changed files within two minutes.
  until: __rabbitmq_loaded is success
  retries: 16
  delay: 10
  when: not ansible_check_mode and 'rabbitmq' not in __rabbitmq_applied.started + __rabbitmq_applied.restarted
