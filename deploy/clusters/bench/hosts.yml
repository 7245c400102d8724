# One host: this machine. The benchmark stops the services it does not measure.
all:
  vars:
    ansible_connection: local
    ansible_python_interpreter: "{{ ansible_playbook_python }}"
  children:
    brokers: {hosts: {localhost: {}}}
    results: {hosts: {localhost: {}}}
    workers: {hosts: {localhost: {}}}
    schedulers: {hosts: {localhost: {}}}
    monitors: {hosts: {localhost: {}}}
