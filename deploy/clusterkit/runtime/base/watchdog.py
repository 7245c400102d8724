"""A marker file. Ansible enables systemd's watchdog for a worker only if its release contains this file."""
