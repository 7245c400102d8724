"""Run a cluster on one machine with Docker Compose."""
