"""Building, routing and publishing task messages and control commands."""
