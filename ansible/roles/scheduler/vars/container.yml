---
# The container's services and files, read by clusterkit.ops.compose.plan.
scheduler_container:
  services: "{{ __scheduler_services }}"
  files: "{{ __scheduler_files }}"
