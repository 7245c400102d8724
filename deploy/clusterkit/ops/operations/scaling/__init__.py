"""Change a cluster's capacity: drain hosts, and size worker nodes."""
