"""Celery's consumer, pools, requests and tracer."""
