"""The result store: backend, chords, revokes and counters."""
