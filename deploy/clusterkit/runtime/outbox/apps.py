"""The Django app of the transactional outbox. Add `clusterkit.runtime.outbox` to `INSTALLED_APPS`."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    """The app whose migrations create the outbox tables."""

    name = "clusterkit.runtime.outbox"
    label = "clusterkit_outbox"
    default_auto_field = "django.db.models.BigAutoField"
