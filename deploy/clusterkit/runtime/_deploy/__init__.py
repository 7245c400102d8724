"""Helpers that a deployment runs on each host, to inspect the app, run hooks and set the environment."""
