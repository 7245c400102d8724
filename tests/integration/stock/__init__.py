"""Comparisons with stock Celery, its own test suite, and its other versions."""
