"""Connections, publishing and consuming in py-amqp and kombu."""
