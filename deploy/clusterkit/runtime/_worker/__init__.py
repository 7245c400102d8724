"""What the kit changes in Celery's worker, so that no message ends it, is lost or is left behind."""
