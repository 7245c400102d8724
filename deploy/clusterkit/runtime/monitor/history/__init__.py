"""The task history: Celery's events in SQLite on each monitor. No task depends on it."""
