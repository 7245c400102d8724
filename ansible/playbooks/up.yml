---
# Makes the hosts what the inventory says. Besides those of servers.yml the command clusterkit gives these variables:
#   cluster_files        per role: its cluster file (clusterkit.runtime._config.cluster_file)
#   cluster_release      id of the release to run, and per host the archive for its Python
#   cluster_handover     the command that waits until new worker nodes serve (role worker)
#   cluster_cold_start   true: no service runs on any host, so worker nodes, schedulers and Flower start side by side
#   cluster_footprint    for footprint.yml
#   cluster_log_environment   for log_shipping.yml
#   cluster_prometheus   the files of Prometheus and Alertmanager, in base64; none where the cluster has none
#   cluster_app_environments   per service that runs the app: its variables, packed (clusterkit.runtime.base.environment)
#   cluster_early_broker true: a new private cluster. The caller removes its broker again if the release is refused
- name: The packages
  ansible.builtin.import_playbook: packages.yml

# RabbitMQ's first boot takes about 10 s on one core, and the release is installed meanwhile.
- name: Broker boot
  hosts: "{{ 'brokers' if cluster_early_broker | default(false) else '!all' }}"
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Start the new node
      ansible.builtin.include_role:
        name: rabbitmq
      vars:
        rabbitmq_wait: false

# Before any other service changes, so that a refused release has changed nothing.
- name: The release
  ansible.builtin.import_playbook: install.yml

# Before they start: what they say then is sent, too.
- name: Logs to a collector
  ansible.builtin.import_playbook: log_shipping.yml

- name: The servers
  ansible.builtin.import_playbook: servers.yml

- name: The workers
  ansible.builtin.import_playbook: workers.yml

- name: Scheduler and Flower
  ansible.builtin.import_playbook: frontends.yml

- name: The proxy
  ansible.builtin.import_playbook: proxy.yml

# After the proxy, whose certificate Alertmanagers show each other.
- name: Prometheus
  ansible.builtin.import_playbook: prometheus.yml

- name: Start-up check
  hosts: workers:schedulers
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check the services that were not waited for
      ansible.builtin.include_role:
        name: service
        tasks_from: wait
      when: cluster_cold_start | default(false)

- name: What there is now
  ansible.builtin.import_playbook: footprint.yml
