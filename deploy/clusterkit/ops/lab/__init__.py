"""Labs: local containers that act as blank test hosts."""
