---
- name: Count the cores
  host_resources:
  register: __worker_resources

- name: Compute the pool sizes
  ansible.builtin.import_tasks: sizes.yml
  vars:
    worker_cores: "{{ __worker_resources.cores }}"

# The directory exists, because the node is running.
- name: Write the size of each worker node
  file_set:
    owner: "{{ __worker_owner }}"
    files: "{{ __worker_size_files }}"
