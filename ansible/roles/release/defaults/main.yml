---
release_user: ""
release_app_environment: ""
release_outbox: ""
release_default_queue: ""
release_green_queues: []
release_required_tasks: []
release_helpers: false
release_keep: 5
release_switch: true
