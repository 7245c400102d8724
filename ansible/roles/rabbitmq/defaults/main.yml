---
rabbitmq_start_timeout: 300
rabbitmq_restart_timeout: 120
rabbitmq_package_version: ""
rabbitmq_package_bundle: ""
