---
# Rolling release, after send.yml. A failed batch stops the run. Variables: those of up.yml, and
#   cluster_rollout_hosts   the worker hosts, in rollout order
#   cluster_rollout_sizes   the number of hosts in each batch
- name: Worker nodes
  hosts: "{{ cluster_rollout_hosts | default('workers') }}"
  serial: "{{ cluster_rollout_sizes | default(1) }}"
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: worker
      worker_keep_removed: true

# Only now: their replacements may have been in a later batch.
- name: Removed nodes
  hosts: workers
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Stop the nodes that are no longer in the inventory
      ansible.builtin.include_role:
        name: worker
      vars:
        worker_keep_removed: false
      when: service_result.leaving | default([]) | length > 0

- name: Scheduler and Flower
  ansible.builtin.import_playbook: switch.yml
