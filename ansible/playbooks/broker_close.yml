---
# Step 1 of a full-stop upgrade: check the cluster, then block clients. Variables: those of servers.yml, and
#   broker_version       the RabbitMQ package version to install
#   broker_release       the Debian release that provides it, or empty
#   broker_gate_timeout  seconds to wait until the cluster is healthy
- name: Packages
  hosts: brokers
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Download the new version and check disk space
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: prepare_full_stop
      vars:
        rabbitmq_package_version: "{{ broker_version }}"
        rabbitmq_package_release: "{{ broker_release }}"
        rabbitmq_restart_timeout: "{{ broker_gate_timeout }}"

- name: Clients
  hosts: brokers
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Block clients
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: close

- name: Count
  hosts: brokers[0]
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Count the queued messages
      ansible.builtin.include_role:
        name: rabbitmq
        tasks_from: count
