"""What every process needs: Celery's settings, publishing, the result store and the built-in tasks."""
