"""Configuration derived from the inventory, without querying the cluster."""
