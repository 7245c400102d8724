"""The workloads of `make compare`, and the Celery app that runs them."""
