---
__proxy_directory: "{{ proxy_home }}/proxy"
__proxy_config: "{{ __proxy_directory }}/nginx.conf"
__proxy_pid: "{{ __proxy_directory }}/run/nginx.pid"
__proxy_tls: "{{ __proxy_directory }}/tls"
# nginx's buffer directories. All five must be set, or nginx uses its compiled-in paths.
__proxy_temporary: [client_body, proxy, fastcgi, uwsgi, scgi]
__proxy_users: "{{ __proxy_directory }}/users"
__proxy_listen: "{{ '[' ~ proxy_address ~ ']' if ':' in proxy_address else proxy_address }}:{{ proxy_port }}"
# The one script that Flower 2.2 writes into a page (workers.html, whether to refresh the table) is allowed by its hash.
__proxy_content_security_policy: >-
  default-src 'none'; script-src 'self' $scripts; style-src 'self';
  style-src-attr 'unsafe-inline'; img-src 'self' data:; font-src 'self'; connect-src 'self'; form-action 'self';
  base-uri 'none'; frame-ancestors 'none'
__proxy_workers_script: A0YIP5A+DKoseGAUTHRoMPDkKPK5cKzfYH3mjcCKtj8=
__proxy_directories: "{{ __proxy_own_directories + __proxy_temporary_directories }}"
__proxy_own_directories:
  - path: "{{ __proxy_directory }}"
  - path: "{{ __proxy_directory }}/run"
  - path: "{{ __proxy_directory }}/tmp"
  - path: "{{ __proxy_tls }}"
__proxy_temporary_directories: >-
  {{ dict(__proxy_temporary | map('regex_replace', '^', __proxy_directory ~ '/tmp/') | product([proxy_user]))
  | dict2items(key_name='path', value_name='owner') }}
__proxy_command: ["{{ proxy_nginx }}", -e, stderr, -c, "{{ __proxy_config }}"]
__proxy_pid_directive: pid {{ __proxy_pid }};
# A reload is enough for these files.
__proxy_files:
  - path: "{{ __proxy_tls }}/ca.pem"
    content: "{{ proxy_ca }}"
  - path: "{{ __proxy_tls }}/cert.pem"
    content: "{{ proxy_certificate }}"
  - path: "{{ __proxy_tls }}/key.pem"
    content: "{{ proxy_key }}"
  - path: "{{ __proxy_users }}"
    content: "{{ proxy_users | dictsort | map('join', ':{PLAIN}') | join('\n') }}\n"
  - path: "{{ __proxy_config }}"
    content: "{{ __proxy_config_text }}"
    # As root, to bind the port. Without the pid file, which nginx creates even for a check.
    validate: "{{ proxy_nginx }} -e stderr -t -c %s -g 'user {{ proxy_user }}; pid /dev/null;'"
__proxy_services:
  - name: proxy
    command: "{{ __proxy_command | join(' ') }} -g 'daemon off; {{ __proxy_pid_directive }}'"
    working_directory: "{{ __proxy_directory }}"
    capabilities: [CAP_NET_BIND_SERVICE]
    # Graceful shutdown: requests in progress finish.
    stop_signal: QUIT
    stop_timeout: 15
    priority: 600
