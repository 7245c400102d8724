"""Runs a task in the worker's pool."""
