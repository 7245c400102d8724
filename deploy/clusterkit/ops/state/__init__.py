"""What the control machine remembers of a cluster, in `.cluster/<name>`."""
