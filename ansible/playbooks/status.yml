---
# Reports each host's units, edited files, broker phase, suspended and killed processes, host names, disks, boot and
# clock to clusterkit.ops.health.services. Raw instead of a module, because status runs often and must be cheap.
- name: Status
  hosts: "{{ status_hosts | default('all') }}"
  tasks:
    - name: Query the systemd units
      # One line, in case the login shell is csh. The time comes last, to detect truncated output: a busy sshd can lose
      # the final bytes (ansible #13876), hence `sleep`.
      ansible.builtin.raw: >-
        cd /etc/systemd/system; set -- clusterkit-*.service;
        if test -e "$1"; then
        grep -Hs . /run/clusterkit/*.edited;
        grep -s . /run/clusterkit-rabbitmq-heal/phase;
        grep -ls '^State:.T' /proc/[0-9]*/status;
        LC_ALL=C touch -c {{ cluster.home }} {{ cluster.home }}/rabbitmq {{ cluster.home }}/valkey 2>&1;
        df -Pk {{ cluster.home }} /var/log /tmp;
        stat -f -c 'inodes=%d/%c %n' {{ cluster.home }} /var/log /tmp;
        grep -qs '^# BEGIN clusterkit ' /etc/hosts || echo names=lost;
        journalctl --quiet --no-pager --output short-unix --since -1h --identifier kernel
        | grep -aE ' oom-kill:|: Killed process ' | tail -n 40;
        systemctl --no-pager --timestamp=unix show --property=UserspaceTimestamp;
        grep -H '^X-Clusterkit' "$@";
        systemctl --no-pager --timestamp=unix show --property=Id,ActiveState,SubState,MainPID,ActiveEnterTimestamp "$@";
        fi && date +now=%s && sleep 0
      changed_when: false
      vars:
        ansible_ssh_timeout: "{{ status_connect_seconds }}"
      timeout: "{{ status_seconds }}"
      register: status_units
