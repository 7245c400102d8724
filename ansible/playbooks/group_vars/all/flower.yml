---
# Role variables, derived from the extra variables that up.yml lists.
flower_release: "{{ cluster_release.id }}"
flower_release_directory: "{{ cluster.home }}/releases"
flower_home: "{{ cluster.home }}"
flower_cluster_file: "{{ cluster_files.flower }}"
flower_retry_file: "{{ cluster_files.retry }}"
flower_broker_api: "{{ cluster_flower.broker_api }}"
flower_address: "{{ cluster_flower.address }}"
flower_instances: "{{ cluster_flower.instances }}"
flower_metrics: "{{ cluster_flower.metrics }}"
