"""Module names that the commands of deployed services use; they must work in every release."""
