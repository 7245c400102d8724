"""All patches to Celery and its libraries (see `registry`), and all use of their private names."""
