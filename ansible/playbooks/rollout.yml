---
# Switches the app's services to the installed release. A failed batch stops the run. Variables: those of up.yml, and
#   cluster_rollout_sizes   the number of worker hosts in each batch (default: all at once)
#   cluster_handover        the socket at which the clusterkit command checks that new worker nodes are ready
#   cluster_stop_first      the worker services whose old node stops before the new one starts
#   cluster_cold_start      true: no service runs on any host, so worker nodes, schedulers and Flower start side by side
- name: Worker nodes
  hosts: "{{ cluster_plays.worker | default('workers') }}"
  serial: "{{ cluster_rollout_sizes | default('100%') }}"
  any_errors_fatal: true
  roles:
    - role: worker

# Only now: their replacements may have been in a later batch.
- name: Removed nodes
  hosts: "{{ cluster_plays.worker | default('workers') }}"
  any_errors_fatal: true
  tasks:
    - name: Stop the nodes that are no longer in the inventory
      ansible.builtin.import_role:
        name: worker
        tasks_from: prune

- name: Scheduler
  hosts: "{{ cluster_plays.scheduler | default('schedulers') }}"
  any_errors_fatal: true
  roles:
    - role: scheduler

- name: Flower
  hosts: "{{ cluster_plays.flower | default('monitors') }}"
  any_errors_fatal: true
  roles:
    - role: flower

- name: Current release
  hosts: "{{ cluster_plays.release | default('workers:schedulers:monitors') }}"
  any_errors_fatal: true
  tasks:
    - name: Switch to the release
      ansible.builtin.import_role:
        name: release
        tasks_from: switch

- name: Start-up check
  hosts: "{{ 'workers:schedulers' if cluster_cold_start | default(false) else cluster_plays.scheduler | default('schedulers') }}"
  any_errors_fatal: true
  tasks:
    - name: Check the services that have started meanwhile
      service_control:
        backend: "{{ service_backend }}"
        home: "{{ service_home }}"
        set: "{{ '' if cluster_cold_start | default(false) else 'scheduler' }}"
        state: started
        pids: "{{ __worker_applied.pids | default({}) | combine(__scheduler_applied.pids | default({})) }}"
        log_starts: "{{ __worker_applied.log_starts | default({}) | combine(__scheduler_applied.log_starts | default({})) }}"
        unchanged: >-
          {{ __scheduler_applied.pids | default({}) | list
             | difference(__scheduler_applied.started | default([]) + __scheduler_applied.restarted | default([])) }}
        ready_files:
          scheduler: "{{ service_home }}/scheduler/state/ready"
        timeout: 120
      when: not ansible_check_mode

- name: Footprint
  ansible.builtin.import_playbook: footprint.yml
