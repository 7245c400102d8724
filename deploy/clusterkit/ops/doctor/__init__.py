"""Diagnostic rules for a running cluster, each with a source and a suggested fix."""
