"""Every patch of, and private access to, Celery and its libraries."""
