"""Intentionally empty. Ansible enables systemd's watchdog only for workers whose release has this file."""
