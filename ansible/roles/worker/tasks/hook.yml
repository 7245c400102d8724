---
# `cluster_hook` is computed by clusterkit.ops.config.roles.worker.
# The user does not exist before the first release. Keep the options in step with the module `services`.
- name: Create the worker user
  ansible.builtin.user:
    name: "{{ cluster_hook.user }}"
    system: true
    create_home: false
    home: /nonexistent
    shell: /usr/sbin/nologin
    comment: clusterkit
  when: cluster_hook.user | length > 0

- name: Write the hook's input, which contains secrets
  file_set:
  args: "{{ cluster_hook.file_set }}"

# The file is deleted as soon as it is open. Secrets are redacted from the output.
- name: Run the hook
  ansible.builtin.shell:
    executable: /bin/bash
    chdir: "{{ cluster_hook.directory }}"
    cmd: |
      exec <{{ cluster_hook.input | quote }}
      rm {{ cluster_hook.input | quote }}
      {{ cluster_hook.command }}
  changed_when: true
  register: worker_hook_result
