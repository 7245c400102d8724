"""Celery's result backends and the Redis client."""
