"""The commands `drill`, `compare`, `lab` and `cluster import`."""
