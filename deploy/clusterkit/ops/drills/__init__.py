"""Drills: inject a fault while numbered tasks run, then account for every task."""
