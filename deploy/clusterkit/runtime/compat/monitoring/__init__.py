"""Celery's events, and Flower's handling of them."""
