---
# Unlike a skipped task, this needs no process for each host.
- name: Leave a host without such nodes
  ansible.builtin.meta: end_host
  when: __worker_applied.leaving | length == 0 or ansible_check_mode

- name: Stop the nodes that are no longer in the inventory
  services:
  args: "{{ worker_data.service_set }}"
