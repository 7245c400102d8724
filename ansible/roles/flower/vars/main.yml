---
__flower_directory: "{{ flower_home }}/flower"
__flower_config: "{{ __flower_directory }}/cluster.json"
__flower_state: "{{ __flower_directory }}/state"
__flower_programs: "{{ flower_release_directory }}/{{ flower_release }}/venv/bin"
__flower_exporter_release: "{{ __flower_exporter.stdout | default('') or flower_release }}"
__flower_exporter_programs: "{{ flower_release_directory }}/{{ __flower_exporter_release }}/venv/bin"
__flower_environment:
  CLUSTERKIT_CONFIG: "{{ __flower_config }}"
  CLUSTERKIT_RELEASE: "{{ flower_release }}"
__flower_cluster:
  path: "{{ __flower_config }}"
  content: "{{ flower_cluster_file | to_nice_json }}"
