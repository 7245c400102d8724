"""Celery's schedulers and crontabs."""
