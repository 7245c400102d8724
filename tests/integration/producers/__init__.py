"""Submitting tasks and reading their results."""
