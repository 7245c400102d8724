#!/bin/sh
# ansible-core 2.22.1: with PYTHONUNBUFFERED=1, as many container images set it, each pipelined module costs 170,000 system calls.
#
# With `pipelining`, Ansible hands a module to Python's standard input, payload and all, instead of writing a file. PYTHONUNBUFFERED
# is known for what it does to output; CPython also takes the buffer of standard input away, and then its parser reads the program
# byte by byte. Where modules run on the control machine itself (connection: local), they inherit the variable from the shell. The
# module here reads its own count of read calls from /proc/self/io. Without the variable, or without pipelining, it is about 400.
#
# Needs Linux, python3 3.13 or later with venv. Takes 30 s. Exits with 0 while the behaviour is as described.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check ansible-core==2.22.1
export ANSIBLE_HOME="$folder/home" ANSIBLE_LOCALHOST_WARNING=False ANSIBLE_INVENTORY_UNPARSED_WARNING=False

reads() { # pipelining, PYTHONUNBUFFERED
  ANSIBLE_PIPELINING=$1 PYTHONUNBUFFERED=$2 "$folder/venv/bin/ansible" localhost --connection local \
    --module-name ansible.builtin.slurp --args src=/proc/self/io |
    sed -n 's/.*"content": "\(.*\)".*/\1/p' | base64 -d | sed -n 's/syscr: //p'
}
"$folder/venv/bin/ansible" --version | sed -n 1p
buffered=$(reads True "")
unbuffered=$(reads True 1)
file=$(reads False 1)
echo "read calls of one module: pipelined $buffered, pipelined and unbuffered $unbuffered, from a file and unbuffered $file"
[ "$buffered" -lt 5000 ] && [ "$file" -lt 5000 ] && [ "$unbuffered" -gt 100000 ] || { echo "the behaviour has changed"; exit 1; }
