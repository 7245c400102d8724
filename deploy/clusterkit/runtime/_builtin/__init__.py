"""The tasks that clusterkit adds to every app, and the stock Celery settings that drills compare against."""
