"""Fixes of Celery 5.7 for Celery 5.5 and 5.6."""
