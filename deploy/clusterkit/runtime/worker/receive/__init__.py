"""Receives a task message: validation, redelivery and the connection to the broker."""
