"""Configuration: the file of connection settings, Celery settings, queues and RabbitMQ's features."""
