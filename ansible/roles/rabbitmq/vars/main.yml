---
# Computed by clusterkit.ops.config.roles.rabbitmq. A host that has left the group `brokers` has no entry.
rabbitmq_data: "{{ cluster_roles.rabbitmq[inventory_hostname] }}"

__rabbitmq_directory: "{{ service_home }}/rabbitmq"
# For new secrets: the file that refuses all logins.
__rabbitmq_no_logins_file: "{{ __rabbitmq_directory }}/conf.d/no_logins.conf"
