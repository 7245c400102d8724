---
- name: Check the variables
  ansible.builtin.import_tasks: preflight.yml

- name: Check that the node belongs to this cluster
  ansible.builtin.import_tasks: inspect.yml

- name: Configure and run the node
  ansible.builtin.import_tasks: service.yml

- name: Wait for the node and its cluster
  ansible.builtin.import_tasks: join.yml
  when: rabbitmq_wait
