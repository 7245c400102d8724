"""The Celery tasks that clusterkit adds to the user's app, such as the health check task.

The module `stock` restores Celery's default settings, so that fault tests can show how those lose tasks.
"""
