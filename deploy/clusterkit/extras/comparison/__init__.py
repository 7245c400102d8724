"""The workloads of `clusterkit compare`, and the Celery app that runs them."""
