"""The app's own Celery settings, as the defaults of the keys that an inventory leaves out."""

from typing import Any, Final, Literal

from pydantic import Field, NonNegativeInt, PositiveInt

from clusterkit.ops.inventory.model.fields import Size
from clusterkit.ops.inventory.model.workers import keys_refused_by
from clusterkit.ops.inventory.strict import Model
from clusterkit.runtime.release.checks.review import batch
lazy from clusterkit.ops.inventory.model.workers import WorkerNode

#: In the state directory: the `AppSettings` of the last deployments, as a JSON list, oldest first.
APP_SETTINGS_FILE: Final = "app-settings.json"
#: The keys that a cluster takes from its app only in the first deployment. A later change would strand the
#: stored results or schedule entries, or reverse the priorities of exported producers.
CHOICES: Final = ("result_backend", "beat_scheduler", "priority_order")


class AppSettings(Model):
    """Values for inventory keys (`runtime.core.config.celery_settings.MAPPED`). None means the default."""

    time_limit: PositiveInt | None = None
    soft_time_limit: PositiveInt | None = None
    prefetch_multiplier: PositiveInt | None = None
    max_tasks_per_child: PositiveInt | None = None
    max_memory_per_child: Size | None = None
    concurrency: PositiveInt | None = None
    pool: Literal["prefork", "threads", "solo"] | None = None
    task_events: bool | None = None
    result_expires: PositiveInt | None = None
    result_backend: Literal["app"] | None = None
    beat_scheduler: Literal["app"] | None = None
    priority_order: Literal["redis"] | None = None
    has_priorities: bool = False
    batched: dict[str, NonNegativeInt] = Field(default={})
    """Queue ("" for the default) -> the messages that its celery-batches tasks collect before they run."""

    def for_node(self, node: WorkerNode, omitted: dict[str, Any], default_queue: str) -> WorkerNode:
        """Return ``node`` with these values for the keys of ``omitted``, which has clusterkit's defaults."""
        merged = omitted | {key: own for key in omitted if (own := getattr(self, key)) is not None}
        size = "auto" if "concurrency" in omitted else node.concurrency
        if "pool" in omitted and (
            isinstance(size, Model) or (self.pool == "solo" and size not in ("auto", 1))
        ):
            merged["pool"] = omitted["pool"]  # the app's pool cannot have the inventory's concurrency
        pool = merged.get("pool", node.pool)
        merged |= {key: None for key in keys_refused_by(pool) if key in merged}
        if pool == "solo" and "concurrency" in merged:
            merged["concurrency"] = "auto"
        if "prefetch_multiplier" in merged:
            needed = batch(self.batched, node.queues, default_queue)
            merged["prefetch_multiplier"] = max(merged["prefetch_multiplier"], needed)
        return node.model_copy(update=merged)
