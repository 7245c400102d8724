---
# The container's services and files, read by clusterkit.ops.compose.plan.
rabbitmq_container:
  # Without the partition healer: one machine's network has no partitions.
  services: "{{ __rabbitmq_node_services }}"
  files: "{{ __rabbitmq_files | difference(__rabbitmq_heal_files) }}"
# epmd listens on all addresses by default. Given 0.0.0.0 explicitly, it fails on loopback, which it always adds.
__rabbitmq_epmd_address: ""
