"""What a release runs on a host: manifest, hooks and environment."""
