# One host: this machine. Ansible runs on it directly, without SSH.
all:
  vars:
    ansible_connection: local
    ansible_python_interpreter: "{{ ansible_playbook_python }}"
  children:
    brokers: {hosts: {localhost: {}}}
    results: {hosts: {localhost: {}}}
    workers: {hosts: {localhost: {}}}
    monitors: {hosts: {localhost: {}}}
