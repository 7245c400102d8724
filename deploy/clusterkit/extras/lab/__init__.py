"""Labs: groups of local Docker containers that act as freshly installed hosts for test deployments."""
