"""The task history: Celery's events in SQLite on each monitor (docs/reference/pages.md#the-task-history). No task depends on it."""
