"""Names that service commands and Ansible roles use. They must exist in every release."""
