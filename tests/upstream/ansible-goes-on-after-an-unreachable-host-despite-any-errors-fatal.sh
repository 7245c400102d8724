#!/bin/sh
# ansible-core 2.22.1: with `serial` and `any_errors_fatal: true`, a host that fails stops the run, but an unreachable host does not.
#
# Three hosts are updated one at a time, and a second play follows. When h2's task fails, the output is "batch-h1". When SSH cannot
# connect to h2, it is "batch-h1 batch-h3 after-h1": the remaining batch and the next play run. A rolling update that relies on
# the keyword therefore continues past a host that dropped off the network.
#
# Needs Linux and python3 3.13 or later with venv. Connects nowhere. Takes half a minute. Exits with 0 while the behaviour is as
# described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
"${PYTHON:-python3}" -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check ansible-core==2.22.1
printf 'h1\nh2 ansible_connection=ssh ansible_ssh_executable=%s/ssh\nh3\n' "$folder" >"$folder/hosts"
cat >"$folder/play.yml" <<'YAML'
- hosts: all
  serial: 1
  any_errors_fatal: true
  gather_facts: false
  tasks:
    - ansible.builtin.raw: echo batch-{{ inventory_hostname }} >>{{ playbook_dir }}/ran
- hosts: h1
  gather_facts: false
  tasks:
    - ansible.builtin.raw: echo after-{{ inventory_hostname }} >>{{ playbook_dir }}/ran
YAML
# ssh exits with the remote command's status, or with 255 when it cannot connect.
ran() {
    printf '#!/bin/sh\nexit %s\n' "$1" >"$folder/ssh"
    chmod +x "$folder/ssh"
    rm -f "$folder/ran"
    ANSIBLE_HOME="$folder/home" "$folder/venv/bin/ansible-playbook" --inventory "$folder/hosts" --connection local \
        "$folder/play.yml" </dev/null >"$folder/log" 2>&1 || :
    xargs <"$folder/ran"
}
failed=$(ran 1)
unreachable=$(ran 255)
printf 'h2 fails:          %s\nh2 is unreachable: %s\n' "$failed" "$unreachable"
[ "$failed" = batch-h1 ]
[ "$unreachable" = 'batch-h1 batch-h3 after-h1' ]
