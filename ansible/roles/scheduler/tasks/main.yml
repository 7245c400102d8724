---
- name: Run the scheduler
  services:
    wait: false # checked at the end of the rollout
  args: "{{ scheduler_data.service_set }}"
  register: __scheduler_applied
