"""The result store: connections, the Celery backend, chords, revokes and dead-letter records."""
