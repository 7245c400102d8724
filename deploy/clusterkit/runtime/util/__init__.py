"""Helpers that several rooms share. They depend on neither Celery nor a cluster."""
