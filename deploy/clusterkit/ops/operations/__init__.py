"""The commands that change a cluster, one module each, and what they share."""
