"""`clusterkit repair`: the faults that need a decision about whose data wins."""
