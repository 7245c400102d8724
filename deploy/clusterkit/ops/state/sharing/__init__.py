"""Keeps the deployment state on the hosts, so that all operators share it."""
