---
# The container's services and files, read by clusterkit.ops.compose.plan. `worker_cores` is its CPU limit.
worker_container:
  services: "{{ lookup('ansible.builtin.template', 'services.yml.j2') | from_yaml }}"
  files: "{{ __worker_files }}"
# A container is replaced, not handed over.
__worker_slot: ""
