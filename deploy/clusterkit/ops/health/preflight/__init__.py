"""Checks that the broker and the result store cannot lose a task. Deployments and the status share them."""
