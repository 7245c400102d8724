---
service_names: []
service_log_lines: 50
service_log_cursors: {}
service_log_task_id: ""
