"""The tasks that clusterkit adds to every app, and a mode that restores Celery's defaults for testing."""
