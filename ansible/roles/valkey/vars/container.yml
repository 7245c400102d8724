---
# The container's services and files, read by clusterkit.ops.compose.plan.
valkey_container:
  services: "{{ __valkey_services }}"
  files: "{{ __valkey_files }}"
