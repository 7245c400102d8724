"""Helpers that depend on neither Celery nor a cluster."""
