"""Errors, progress output and tables shared by all `ops` packages."""
