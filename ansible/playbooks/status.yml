---
# Asks every host how the kit's units are, what keeps its logs from a collector, how full its disks are, and what time it is;
# clusterkit.ops.remote.services reads the answer.
# With a shell, which costs a host nothing, and not with a module: people ask for the status all the time.
- name: Status
  hosts: "{{ status_hosts | default('all') }}"
  gather_facts: false
  tasks:
    - name: Ask how the units are
      # On one line, for a user whose login shell is csh. The time comes last, so that an answer without it is known to
      # be cut off: a busy sshd can lose what comes right before the end (ansible #13876), hence `sleep`.
      ansible.builtin.raw: >-
        cd /etc/systemd/system; set -- clusterkit-*.service;
        if test -e "$1"; then
        grep -Hs . {{ cluster.home }}/logs/state/trouble;
        df -Pk {{ cluster.home }} /var/log /tmp;
        grep -H '^X-Clusterkit' "$@";
        systemctl --no-pager --timestamp=unix show --property=Id,ActiveState,SubState,MainPID,ActiveEnterTimestamp "$@";
        fi && date +now=%s && sleep 0
      changed_when: false
      vars:
        ansible_ssh_timeout: "{{ status_connect_seconds }}"
      timeout: "{{ status_seconds }}"
