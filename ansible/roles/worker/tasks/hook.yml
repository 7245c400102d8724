---
# The user does not exist before the first release. Keep the options in step with the role `service`.
- name: Create the worker user
  ansible.builtin.user:
    name: "{{ worker_user }}"
    system: true
    create_home: false
    home: /nonexistent
    shell: /usr/sbin/nologin
    comment: clusterkit
  when: service_backend == 'systemd'

- name: Write the hook's input, which contains secrets
  file_set:
    directories:
      - path: "{{ __worker_directory }}"
        owner: "{{ __worker_owner }}"
      - path: "{{ __worker_state }}"
        owner: "{{ __worker_owner }}"
    files:
      - path: "{{ __worker_order }}"
        content: "{{ worker_hook }}"

# The file is deleted as soon as it is open. Secrets are redacted from the output.
- name: Run the hook
  ansible.builtin.shell:
    executable: /bin/bash
    chdir: "{{ __worker_state }}"
    cmd: |
      exec <{{ __worker_order | quote }}
      rm {{ __worker_order | quote }}
      {{ __worker_hook_command | map('quote') | join(' ') }}
  changed_when: true
