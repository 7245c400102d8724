#!/bin/sh
# ansible-core 2.22.0: what one task was given as a password is blanked out in the results of all later tasks, however short it is.
#
# A module's options with `no_log` are now registered for the whole run, and callbacks get every later result with each occurrence
# replaced by $REDACTED$, in numbers, too. `password: "*"` is the usual way to specify that a user has none: from then on no asterisk is
# shown. A program that reads results, from ansible-runner or a callback of its own, gets text that is no longer JSON. Up to
# ansible-core 2.21 only the result of the task itself was changed. A module of one's own is safe when `no_log` is on nothing but
# passwords, not on the content of files.
#
# Needs Linux and python3 3.13 or later with venv. Changes nothing: the user is only checked. Takes a minute. Exits with 0 while
# the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
"${PYTHON:-python3}" -m venv "$folder/venv"
cat >"$folder/play.yml" <<'YAML'
- hosts: localhost
  gather_facts: false
  tasks:
    - ansible.builtin.user: {name: nobody, password: "*"}
      check_mode: true
    - ansible.builtin.command: echo '{"schedule":"0 * * * *"}'
YAML
shown() {
    "$folder/venv/bin/pip" install --quiet --disable-pip-version-check "ansible-core==$1"
    ANSIBLE_HOME="$folder/home" ANSIBLE_PYTHON_INTERPRETER="$folder/venv/bin/python" \
        "$folder/venv/bin/ansible-playbook" -v --inventory localhost, --connection local "$folder/play.yml" 2>/dev/null |
        sed -n 's/.*"stdout": "\(.*\)", "stdout_lines.*/\1/p'
}
before=$(shown 2.21.6)
after=$(shown 2.22.0)
printf 'ansible-core 2.21.6: %s\nansible-core 2.22.0: %s\n' "$before" "$after"
[ "$before" = '{\"schedule\":\"0 * * * *\"}' ]
# shellcheck disable=SC2016 # it is a text, not a variable
[ "$after" = '{\"schedule\":\"0 $REDACTED$ $REDACTED$ $REDACTED$ $REDACTED$\"}' ]
