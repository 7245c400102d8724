"""The Celery app: its classes, its loader and its routes."""
