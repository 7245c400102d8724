---
# The container's services and files, read by clusterkit.ops.compose.plan.
flower_container:
  services: "{{ __flower_made | map(attribute='service') }}"
  files: "{{ [__flower_cluster, __flower_retry] + __flower_made | map(attribute='file') }}"
__flower_made: "{{ lookup('ansible.builtin.template', 'instances.yml.j2') | from_yaml }}"
