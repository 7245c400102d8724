"""The cluster file, Celery settings, queue definitions and broker capabilities."""
