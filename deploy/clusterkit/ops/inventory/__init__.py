"""Loading and validation of a cluster's Ansible inventory."""
