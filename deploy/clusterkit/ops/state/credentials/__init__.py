"""A cluster's passwords, certificates and app secrets, and the vault that holds them."""
