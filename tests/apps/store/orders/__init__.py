"""The Django app for orders and their shipping tasks."""
