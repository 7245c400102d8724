---
# Runs the services of a release other than workers: the schedulers, Flower and the metrics exporter.
#   cluster_flower_hosts   the monitors to update (default: all)
- name: Scheduler
  hosts: schedulers
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: scheduler

- name: Flower
  hosts: "{{ cluster_flower_hosts | default('monitors') }}"
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: flower
