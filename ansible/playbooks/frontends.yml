---
# Runs the services of a release other than workers: the schedulers, Flower and the metrics exporter.
- name: Scheduler
  hosts: schedulers
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: scheduler

- name: Flower
  hosts: monitors
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: flower
