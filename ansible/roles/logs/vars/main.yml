---
__logs_directory: "{{ logs_home }}/logs"
# Owned by root, so that the service user cannot change the program.
__logs_directories:
  - path: "{{ __logs_directory }}"
    owner: root
    mode: "0755"
  # The journal cursor. It outlives the service, so that shipping resumes where it stopped.
  - path: "{{ __logs_directory }}/state"
__logs_files:
  - path: "{{ __logs_directory }}/ship.py"
    content: "{{ lookup('ansible.builtin.file', 'ship.py', rstrip=false) }}"
    owner: root
    mode: "0644"
__logs_services:
  - name: logs
    command: /usr/bin/python3 -B {{ __logs_directory }}/ship.py
    environment:
      COLLECTOR: "{{ logs_collector }}"
      CLUSTER: "{{ logs_cluster }}"
    secret_environment: "{{ logs_environment }}"
    working_directory: "{{ __logs_directory }}/state"
    groups: systemd-journal
    # Starts first and stops last.
    priority: 50
    fingerprint: "{{ __logs_files[0].content | hash('sha256') }}"
