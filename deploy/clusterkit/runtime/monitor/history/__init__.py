"""The task history: Celery's events in SQLite on each monitor (docs/reference/pages.md). No task depends on it."""
