"""The state of a cluster that the control machine stores in `.cluster/<name>`."""
