---
# Before any service changes. In check mode, a blank host has no amtool yet.
- name: Validate Alertmanager's configuration
  ansible.builtin.shell:
    cmd: "! command -v amtool || amtool check-config /dev/stdin"
    stdin: "{{ prometheus_data.trial }}"
  register: __prometheus_trial
  check_mode: false
  changed_when: false
  failed_when: false
  no_log: true

# The error for a malformed URL quotes that URL, which is a secret.
- name: Refuse invalid receivers
  ansible.builtin.fail:
    msg: >-
      no service was changed; Alertmanager refuses the inventory's `alerts`:
      {{ __prometheus_trial.stdout.partition('FAILED:')[2] | regex_replace('parse ".*"', 'a URL') | trim }}
  when: __prometheus_trial.rc != 0
