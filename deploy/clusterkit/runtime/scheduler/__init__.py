"""What runs in `celery beat`. Read `scheduler` first: it selects the scheduler of an app."""
