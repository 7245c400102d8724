---
# Installs a release on every host that runs it, and imports the app there. No service changes.
#   cluster_release_sent   true: do not switch the `current` link yet
#   cluster_required_tasks task names that the release must have
#   cluster_known_queues   empty: accept any queue, because the queues will be derived from this import
#   cluster_install_hosts  the hosts to install on (default: all that run the app)
- name: Release
  hosts: "{{ cluster_install_hosts | default('workers:schedulers:monitors') }}"
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: release
      release_id: "{{ cluster_release.id }}"
      release_archive: "{{ cluster_release.archives[inventory_hostname] }}"
      release_app: "{{ cluster.celery_app }}"
      release_queues: "{{ cluster_known_queues | default(cluster.queues | list) }}"
      release_default_queue: "{{ cluster.default_queue }}"
      release_green_queues: >-
        {{ cluster.worker_nodes | selectattr('pool', 'in', ['gevent', 'eventlet'])
        | map(attribute='queues') | flatten }}
      # The worker's file without passwords. The default queue gets a placeholder, because the manifest is cached.
      release_cluster_file: >-
        {{ cluster_files.worker | combine({
          'broker_url': cluster_files.worker.broker_url | regex_replace('//[^@;]*@', '//'),
          'result_url': cluster_files.worker.result_url | regex_replace('//[^@;]*@', '//'),
          'queues': cluster_files.worker.queues + ['(default)'],
          'default_queue': '(default)'}) }}
      release_app_environment: "{{ cluster_app_environments.scheduler }}"
      release_required_tasks: "{{ cluster_required_tasks | default([]) }}"
      release_outbox: "{{ cluster.outbox }}"
      release_directory: "{{ cluster.home }}/releases"
      release_helpers: "{{ 'monitors' in group_names }}"
      # Never import the app as root.
      release_user: "{{ 'nobody' if cluster.tls else '' }}"
      release_switch: "{{ not cluster_release_sent | default(false) }}"
  tasks:
    # Checked before the release runs: with too low a limit, pool processes are replaced after every task.
    - name: Check that max_memory_per_child exceeds the app's own memory
      ansible.builtin.assert:
        quiet: true
        that: least | int > needed | int
        fail_msg: >-
          max_memory_per_child is {{ least | int // 1024 }}M for a worker node of this host, but importing the app takes
          {{ needed | int // 1024 + 1 }}M. Set it to {{ needed | int // 512 + 1 }}M or more.
      when: limits | length > 0
      vars:
        limits: >-
          {{ cluster.worker_nodes | selectattr('hosts', 'contains', inventory_hostname)
          | map(attribute='max_memory_per_child') | select | map('human_to_bytes') | list }}
        least: "{{ limits | min | int // 1024 }}"
        needed: "{{ release_result.manifest.memory | default(0) }}"
