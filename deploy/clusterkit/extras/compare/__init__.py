"""`clusterkit compare`: benchmark one workload in a loop, threads, processes and each Celery pool."""
