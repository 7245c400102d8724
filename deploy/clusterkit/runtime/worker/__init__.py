"""clusterkit's extensions to the Celery worker. Read `lifecycle` first: it handles each task message."""
