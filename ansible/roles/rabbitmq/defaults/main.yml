---
rabbitmq_server: /usr/lib/rabbitmq/bin/rabbitmq-server
rabbitmq_erlang: ""
rabbitmq_user: ""
rabbitmq_tls: false
rabbitmq_ca: ""
rabbitmq_certificate: ""
rabbitmq_key: ""
rabbitmq_operator_user: operator
rabbitmq_monitor_user: monitor
rabbitmq_consumer_timeout: 7200000
rabbitmq_memory_high_watermark: ""
rabbitmq_disk_free_limit: 512MB
rabbitmq_max_message_size: 16777216
rabbitmq_heartbeat: 20
rabbitmq_log_level: info
rabbitmq_plugins:
  - rabbitmq_management
rabbitmq_remedies: {}
rabbitmq_start_timeout: 300
rabbitmq_stop_timeout: 60
rabbitmq_restart_timeout: 120
rabbitmq_package: rabbitmq-server
rabbitmq_package_version: ""
rabbitmq_package_bundle: ""
rabbitmq_package_release: ""
rabbitmq_expected_messages: 0
rabbitmq_wait: true
