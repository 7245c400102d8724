"""Tests that run on a single-host cluster on this machine."""
