---
__worker_directory: "{{ worker_home }}/worker"
__worker_config: "{{ __worker_directory }}/cluster.json"
__worker_state: "{{ __worker_directory }}/state"
__worker_directories:
  - path: "{{ __worker_directory }}"
  - path: "{{ __worker_state }}"
  - path: "{{ __worker_sizes }}"
# Somebody may have made them, for others too.
__worker_writable: >-
  {{ dict(worker_nodes | map(attribute='writable') | flatten | product([true]))
  | dict2items(key_name='path', value_name='keep') }}
__worker_files:
  - path: "{{ __worker_config }}"
    content: "{{ worker_cluster_file | to_nice_json }}"
# A node's size is no part of its command: these pools change theirs while they run (clusterkit.runtime._worker.resize).
__worker_resized_pools: [prefork, gevent, eventlet]
__worker_sizes: "{{ __worker_directory }}/sizes"
__worker_programs: "{{ worker_release_directory }}/{{ worker_release }}/venv/bin"
__worker_celery: "{{ __worker_programs }}/celery"
# Role service puts there in which slot a node runs.
__worker_slot: "{slot}"
# Seconds for which a node's main process may stand still (clusterkit.runtime._util.watchdog): with the start of another it is a
# minute until the node serves again. The broker itself gives a node up after two missed heartbeats, 60 s. Of the pool
# solo the main process runs the tasks: there a long task cannot be told from a loop that stands still.
__worker_watchdog: 40
# Nor do nodes say that they are alive that run Celery as it comes, or a release of a kit that had no watchdog yet.
__worker_speaks: "{{ __worker_resources.files | length > 0 and not worker_cluster_file.stock | default(false) }}"
# What every node has in common; gossip and mingle cost N x N messages and a second a reconnect, and
# nothing of the kit reads them.
__worker_common: >-
  --without-gossip --without-mingle --task-events --loglevel {{ worker_log_level }}
# What runs beside the nodes that it shall replace.
__worker_joining: "{{ service_result.joining | default([]) }}"
# With the nodes that were down: they may take over a queue, too.
__worker_unproved: >-
  {{ __worker_joining
  + dict(service_result.started | default([]) | product([''])) | dict2items(key_name='name', value_name='replaces') }}
# Whether a running node on any host will be stopped. If not, nothing depends on the new nodes yet.
__worker_results: "{{ ansible_play_hosts | map('extract', hostvars, 'service_result') }}"
__worker_replacing: >-
  {{ worker_keep_removed
  or __worker_results | map(attribute='leaving', default=[]) | flatten | length > 0
  or __worker_results | map(attribute='joining', default=[]) | flatten | selectattr('replaces') | list | length > 0 }}
__worker_queues: "{{ dict(worker_nodes | map(attribute='name') | zip(worker_nodes | map(attribute='queues'))) }}"
# A hook runs as the nodes do: by their user, in their directory, with nothing of the shell in which the kit's command was typed.
__worker_owner: "{{ worker_user if service_backend == 'systemd' else '' }}"
__worker_order: "{{ worker_home }}/hook"
__worker_hook_command: >-
  {{ (['runuser', '-u', worker_user, '--'] if __worker_owner else [])
  + ['env', '-i', 'PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin', 'LANG=C.UTF-8',
     'CLUSTERKIT_HOME=' ~ worker_home]
  + [__worker_programs ~ '/python', '-I', '-m', 'clusterkit.runtime.base.hook'] }}
