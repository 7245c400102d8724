"""A store's Django project. `celery.py` marks the line added for clusterkit."""

from store.celery import app as celery_app

__all__ = ["celery_app"]
