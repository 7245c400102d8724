"""Deployments, releases, backups, imports and the first commands of the guides."""
