"""The example Celery app, which a cluster runs by default. Start reading at `hello`."""
