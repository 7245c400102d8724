"""Restart, upgrade and remove RabbitMQ nodes."""
