---
__prometheus_directory: "{{ prometheus_home }}/prometheus"
__prometheus_alertmanager: "{{ prometheus_home }}/alertmanager"
__prometheus_tls: "{{ prometheus_home }}/proxy/tls"
__prometheus_directories:
  - path: "{{ __prometheus_directory }}"
  - path: "{{ __prometheus_directory }}/data"
  - path: "{{ __prometheus_alertmanager }}"
    owner: "{{ prometheus_proxy_user }}"
  - path: "{{ __prometheus_alertmanager }}/data"
    owner: "{{ prometheus_proxy_user }}"
# These files are reloaded. A restart would reset pending alerts.
__prometheus_written:
  - path: "{{ __prometheus_directory }}/rules.yml"
    content: "{{ prometheus_files['rules.yml'] | b64decode }}"
    validate: promtool check rules %s
  - path: "{{ __prometheus_directory }}/prometheus.yml"
    content: "{{ prometheus_files['prometheus.yml'] | b64decode }}"
    validate: promtool check config %s
  - path: "{{ __prometheus_alertmanager }}/alertmanager.yml"
    content: "{{ prometheus_files['alertmanager.yml'] | b64decode }}"
    validate: amtool check-config %s
    owner: "{{ prometheus_proxy_user }}"
  - path: "{{ __prometheus_alertmanager }}/tls.yml"
    content: "{{ __prometheus_peer_tls | to_nice_yaml }}"
    owner: "{{ prometheus_proxy_user }}"
__prometheus_certificate:
  cert_file: "{{ __prometheus_tls }}/cert.pem"
  key_file: "{{ __prometheus_tls }}/key.pem"
__prometheus_peer_tls:
  tls_server_config: >-
    {{ __prometheus_certificate
       | combine({'client_ca_file': __prometheus_tls ~ '/ca.pem', 'client_auth_type': 'RequireAndVerifyClientCert'}) }}
  tls_client_config: "{{ __prometheus_certificate | combine({'ca_file': __prometheus_tls ~ '/ca.pem'}) }}"
__prometheus_services:
  - name: prometheus
    command: >-
      /usr/bin/prometheus --config.file={{ __prometheus_directory }}/prometheus.yml
      --storage.tsdb.path={{ __prometheus_directory }}/data
      --storage.tsdb.retention.time={{ prometheus_retention_time }}
      --storage.tsdb.retention.size={{ prometheus_retention_size }}
      --web.listen-address=127.0.0.1:{{ prometheus_port }}
      --web.external-url={{ prometheus_page }}/
    working_directory: "{{ __prometheus_directory }}"
    stop_timeout: 60
    priority: 510
  - name: alertmanager
    command: >-
      /usr/bin/prometheus-alertmanager --config.file={{ __prometheus_alertmanager }}/alertmanager.yml
      --storage.path={{ __prometheus_alertmanager }}/data
      --web.listen-address=127.0.0.1:{{ prometheus_alertmanager_port }}
      --web.external-url={{ prometheus_page }} --web.route-prefix=/
      --cluster.listen-address={{ __prometheus_peering if prometheus_peers else '' }}
    working_directory: "{{ __prometheus_alertmanager }}"
    user: "{{ prometheus_proxy_user }}"
    priority: 505
# Each Alertmanager waits peer-timeout for its predecessor to notify. The default, 15 s, sometimes repeats a stale alert.
__prometheus_peering: >-
  {{ prometheus_address }}:{{ prometheus_peer_port }} --cluster.peer-timeout=5s
  --cluster.tls-config={{ __prometheus_alertmanager }}/tls.yml
  {{ prometheus_peers | map('regex_replace', '^', '--cluster.peer=') | map('regex_replace', '$', ':' ~ prometheus_peer_port)
     | join(' ') }}
# Service -> loopback URL.
__prometheus_places:
  prometheus: "http://127.0.0.1:{{ prometheus_port }}/prometheus"
  alertmanager: "http://127.0.0.1:{{ prometheus_alertmanager_port }}"
