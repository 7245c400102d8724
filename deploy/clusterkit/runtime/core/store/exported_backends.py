"""Celery's own result backends, changed to store a chord's size as the library does.

A chord without its size never ends. Only the loader of an export for stock Celery selects these classes, from
its copy of this module.
"""

from __future__ import annotations

from typing import Any

from celery.backends import redis
from redis.exceptions import ResponseError

from clusterkit.runtime.compat.results import redis_client
from clusterkit.runtime.core.store import confirmation


class RedisBackend(redis.RedisBackend):
    """A backend whose writes wait for the result store's replicas."""

    app: Any

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        if replicas := self.app.loader.confirming_replicas:
            # A subscription expects no reply, so only TCP notices that its master is gone.
            self.connparams.update(socket_keepalive=True, socket_keepalive_options=redis_client.KEEPALIVE)
            self.client: Any = confirmation.for_stock_backend(self.client, replicas)

    def ensure(self, fun: Any, args: Any, **policy: Any) -> Any:
        """Return ``fun(*args)``. Unlike Celery, also retry while a new master has no replica yet."""

        def attempt() -> Any:
            try:
                return fun(*args)
            except ResponseError as error:
                if "NOREPLICAS" in str(error):
                    raise confirmation.NotConfirmedError(str(error)) from error
                raise

        return super().ensure(attempt, (), **policy)

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Store the size. Keep it and a saved header longer than a result, since the tasks may be queued."""
        super().set_chord_size(group_id, chord_size)
        if lifetime := getattr(self, "chord_expires", self.expires):  # the first is new in Celery 5.7
            self.ensure(self._keep_chord, (group_id, lifetime + self.app.loader.chord_kept))

    def _keep_chord(self, group_id: str, seconds: int) -> None:
        with self.client.pipeline() as commands:
            for suffix in (".s", ""):
                commands.expire(self.get_key_for_group(group_id, suffix), seconds)
            commands.execute()


class SentinelBackend(RedisBackend, redis.SentinelBackend):
    """The same for a master that Sentinel elects."""
