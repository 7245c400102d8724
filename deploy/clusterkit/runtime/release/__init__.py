"""What a deployment runs on a host: the app's manifest, checks, hooks and environment."""
