"""The task history: Celery's events in SQLite on each monitor (docs/history.md). No task depends on it."""
