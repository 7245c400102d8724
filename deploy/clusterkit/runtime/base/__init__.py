"""Modules that service command lines and Ansible roles refer to by name. Never rename or remove them."""
