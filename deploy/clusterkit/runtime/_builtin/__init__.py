"""The kit's own tasks, and Celery as it comes, for comparison."""
