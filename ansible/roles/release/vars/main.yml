---
__release_path: "{{ release_directory }}/{{ release_id }}"
# Written last: a release without it was interrupted and is installed again. Named after the archive, because a virtual
# environment is of no use any more once the host got another Python.
__release_manifest: "{{ __release_path }}/{{ release_archive | basename | splitext | first }}.json"
# Everything besides the release itself that the result of the import depends on.
__release_inputs: >-
  {{ [release_app, release_cluster_file, release_app_environment, release_outbox] | to_json(sort_keys=true) | hash('sha256') }}
__release_inputs_file: "{{ __release_path }}/import.sha256"
__release_missing: "{{ release_required_tasks | difference(__release_offers.tasks | list) }}"
__release_offers: "{{ release_manifest.stdout | from_json }}"
# A release of an older kit does not tell of its schedule, nor what its settings name.
__release_called: >-
  {{ [__release_offers.tasks, __release_offers.schedule | default({}), __release_offers.named | default({})]
  | map('dict2items') | flatten | map(attribute='value') }}
__release_lacks: "{{ __release_called | select | unique | difference(release_queues) }}"
__release_as_user: "{{ ['runuser', '-u', release_user, '--'] if release_user else [] }}"
# What services are started with (role service), and nothing of the shell in which the kit's command was typed.
__release_environment:
  - PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
  - LANG=C.UTF-8
  - "CLUSTERKIT_CONFIG={{ __release_path }}/cluster-file"
  - "CLUSTERKIT_HOME={{ release_directory | dirname }}"
  - "CLUSTERKIT_RELEASE={{ release_id }}"
# The app's own variables come through a file for root alone, which is gone once it is open: everybody on the host can read
# command lines.
__release_variables: "{{ release_directory | dirname }}/variables-of-the-app"
__release_import_command: >-
  {{ (__release_as_user + ['env', '-i'] + __release_environment
  + (['venv/bin/python', '-I', '-m', 'clusterkit.runtime.base.environment'] if release_app_environment else [])
  + ['venv/bin/python', '-m', 'clusterkit.runtime.manifest', release_app]
  + ([release_outbox] if release_outbox else [])) | map('quote') | join(' ') }}
