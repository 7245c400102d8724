"""Back up, restore, import and take over a cluster."""
