"""The Celery settings that prevent loss, how an app's settings are merged, and RabbitMQ's features."""
