"""Tests on a lab: local containers that act as hosts, each with its own systemd, sshd and address."""
