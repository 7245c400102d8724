---
__valkey_directory: "{{ valkey_home }}/valkey"
__valkey_sentinel_directory: "{{ __valkey_directory }}/sentinel"
__valkey_tls: "{{ __valkey_directory }}/tls"
__valkey_file: "{{ __valkey_directory }}/valkey.conf"
__valkey_acl: "{{ __valkey_directory }}/users.acl"
__valkey_sentinel_acl: "{{ __valkey_sentinel_directory }}/users.acl"
__valkey_start: "{{ __valkey_directory }}/start.sh"
__valkey_client: "{{ valkey_server | regex_replace('-server$', '-cli') }}"
__valkey_replicated: "{{ valkey_addresses | length > 1 }}"
# A majority of the Sentinels must agree that the master is down.
__valkey_quorum: "{{ valkey_addresses | length // 2 + 1 }}"

# Arguments shared by all calls of the module `valkey_cluster`.
__valkey_module:
  address: "{{ valkey_address }}"
  port: "{{ valkey_port }}"
  sentinel_port: "{{ valkey_sentinel_port if __valkey_replicated else 0 }}"
  addresses: "{{ valkey_addresses }}"
  master_name: "{{ valkey_master_name }}"
  password: "{{ valkey_passwords.operator }}"
  ca: "{{ valkey_certificate.ca if valkey_tls else '' }}"
  directory: "{{ __valkey_directory }}"
  log_directory: "{{ valkey_log_directory }}"
  timeout: "{{ valkey_start_timeout }}"

# The master is the one with the highest epoch, else the host that has data, else the first host.
__valkey_found: >-
  {{ ansible_play_hosts | default([]) | map('extract', hostvars) | selectattr('__valkey_queried', 'defined')
     | map(attribute='__valkey_queried') | list }}
__valkey_master: >-
  {{ (__valkey_found | selectattr('master', 'defined') | selectattr('master') | sort(attribute='epoch', reverse=true)
      | map(attribute='master') | list
      + __valkey_found | selectattr('data', 'defined') | selectattr('data') | map(attribute='address') | list
      + valkey_addresses) | first }}

__valkey_settings: "{{ lookup('ansible.builtin.template', 'valkey.conf.j2') }}"
__valkey_sentinel_settings: "{{ lookup('ansible.builtin.template', 'sentinel.conf.j2') if __valkey_replicated else '' }}"
__valkey_start_script: "{{ lookup('ansible.builtin.template', 'start.sh.j2') }}"

__valkey_directories: >-
  {{ [{'path': valkey_home ~ '/bin', 'owner': 'root', 'mode': '0755'}, {'path': __valkey_directory}]
     + ([{'path': __valkey_tls}] if valkey_tls else [])
     + ([{'path': __valkey_sentinel_directory}] if __valkey_replicated else []) }}
__valkey_files: >-
  {{ __valkey_common_files
     + (__valkey_tls_files if valkey_tls else [])
     + (__valkey_sentinel_files if __valkey_replicated else [])
     + (__valkey_first_files | rejectattr('path', 'in', __valkey_queried.files | default([])) | list
        if __valkey_replicated else []) }}
__valkey_common_files:
  - path: "{{ __valkey_directory }}/settings.conf"
    content: "{{ __valkey_settings }}"
  - path: "{{ __valkey_acl }}"
    content: "{{ lookup('ansible.builtin.template', 'users.acl.j2', template_vars={'__valkey_rules': 'rules'}) }}"
  - path: "{{ __valkey_start }}"
    content: "{{ __valkey_start_script }}"
  - path: "{{ valkey_home }}/bin/valkey-cli"
    content: "{{ lookup('ansible.builtin.template', 'command.sh.j2') }}"
    mode: "0700"
    owner: root
__valkey_tls_files:
  - path: "{{ __valkey_tls }}/ca.pem"
    content: "{{ valkey_certificate.ca }}"
  - path: "{{ __valkey_tls }}/cert.pem"
    content: "{{ valkey_certificate.certificate }}"
  - path: "{{ __valkey_tls }}/key.pem"
    content: "{{ valkey_certificate.key }}"
__valkey_sentinel_files:
  - path: "{{ __valkey_sentinel_directory }}/settings.conf"
    content: "{{ __valkey_sentinel_settings }}"
  - path: "{{ __valkey_sentinel_acl }}"
    content: "{{ lookup('ansible.builtin.template', 'users.acl.j2', template_vars={'__valkey_rules': 'sentinel_rules'}) }}"
# Written only once: Valkey and Sentinel rewrite these files.
__valkey_first_files:
  - path: "{{ __valkey_file }}"
    content: "{{ lookup('ansible.builtin.template', 'first.conf.j2') }}"
  - path: "{{ __valkey_sentinel_directory }}/sentinel.conf"
    content: "{{ lookup('ansible.builtin.template', 'first_sentinel.conf.j2') }}"

__valkey_services: "{{ [__valkey_service] + ([__valkey_sentinel_service] if __valkey_replicated else []) }}"
__valkey_service:
  name: valkey
  command: "/bin/sh {{ __valkey_start }} server"
  working_directory: "{{ __valkey_directory }}"
  priority: 100
  stop_timeout: "{{ valkey_stop_timeout }}"
  fingerprint: "{{ (__valkey_settings ~ __valkey_start_script ~ valkey_passwords.operator) | hash('sha256') }}"
__valkey_sentinel_service:
  name: valkey-sentinel
  command: "/bin/sh {{ __valkey_start }} sentinel"
  working_directory: "{{ __valkey_sentinel_directory }}"
  priority: 110
  # Sentinel reads its certificate when it starts, and only then.
  fingerprint: >-
    {{ (__valkey_sentinel_settings ~ __valkey_start_script ~ valkey_passwords.operator
        ~ valkey_certificate.values() | join) | hash('sha256') }}
