"""Marker file: the worker role enables the systemd watchdog only for a release that has this path."""
