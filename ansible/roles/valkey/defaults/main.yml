---
valkey_replicas_only: false
valkey_failover_timeout: 60
