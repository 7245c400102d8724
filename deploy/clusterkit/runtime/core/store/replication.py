"""The part of the result backend that retries writes until a majority of the store has them."""

from __future__ import annotations

from functools import cached_property
from itertools import compress
from typing import TYPE_CHECKING, Any

from kombu.utils.encoding import ensure_bytes

from clusterkit.runtime.compat.results.result_backend import BaseBackend
from clusterkit.runtime.contract.store_keys import REPLICATED
from clusterkit.runtime.core import server_waits
from clusterkit.runtime.core.store import write_behind
from clusterkit.runtime.core.store.confirmation import CONFIRM_TIMEOUT, require_confirmation
from clusterkit.runtime.core.store.connection import RetryPolicy, retry_timeout_of, store_client

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import redis

    from clusterkit.runtime.contract.cluster_file import ClusterFile

#: Milliseconds to wait for a replica. Must be less than the client's socket timeout.
_REPLICA_TIMEOUT_MS = 4_000
#: The size limit of `try_together`, which copies the value several times.
SMALL_VALUE = 65_536
#: Bytes of arguments that fit in one TCP segment. Only so short a request may have a command after WAIT:
#: Valkey 9.0 and 9.1 never answer one that arrives in parts while the client waits (valkey #4531).
_ONE_SEGMENT = 1_000


def wait_for_replicas(store: redis.Redis, replicas: int) -> None:
    """Wait until this many ``replicas``, which may be 0, have all writes made to ``store`` so far.

    Raises:
        NotConfirmedError: too few replicas confirmed the writes within 4 seconds.
    """
    if not replicas:
        return
    with store.pipeline(transaction=False) as pipeline:
        # WAIT covers only writes on its own connection, and a retry may have had nothing to write.
        pipeline.set(REPLICATED, "", ex=60)
        pipeline.wait(replicas, _REPLICA_TIMEOUT_MS)
        require_confirmation(pipeline.execute()[-1], replicas)


class ReplicatedBackend(BaseBackend):
    """A backend whose ``client`` retries each command for `retry_timeout` seconds."""

    @cached_property
    def cluster(self) -> ClusterFile:
        """The cluster file (addresses and credentials) that this process uses."""
        cluster: ClusterFile = self.app.conf.clusterkit_cluster_file
        return cluster

    @cached_property
    def retry_timeout(self) -> float | None:
        """The seconds for which a command is retried; None means forever."""
        return retry_timeout_of(self.cluster)

    @cached_property
    def fail_fast_client(self) -> redis.Redis:
        """A client that never retries, for callers that must detect a lost connection at once."""
        return store_client(self.cluster, retry_for=0)

    def create_client(self) -> redis.Redis:
        """Return a Redis client for the result store that retries commands for `retry_timeout` seconds."""
        return store_client(self.cluster, retry_for=self.retry_timeout)

    def exception_safe_to_retry(self, exc: Exception) -> bool:  # noqa: ARG002 - Celery's signature
        """Return False, so that Celery does not retry: the Redis client has already done so."""
        return False

    def ensure(self, fun: Callable[..., Any], args: tuple[Any, ...], **_: Any) -> Any:
        """Return ``fun(*args)``, retrying for up to `retry_timeout` seconds."""
        policy = RetryPolicy(self.retry_timeout, self.cluster)
        return policy.call_with_retry(lambda: fun(*args), lambda *_: None)

    def replicated(self, write: Callable[[Any], object]) -> Any:
        """Run the command that ``write(pipeline)`` queues, wait for replicas, and return the reply."""
        with self.client.pipeline(transaction=False) as pipe:
            write(pipe)
            self.request_confirmation(pipe)
            replies = pipe.execute()
        self.check_confirmation(replies)
        return replies[0]

    def try_write(self, key: bytes, value: str | bytes) -> bool:
        """Store a small result and notify its Redis subscribers, without retrying. Return True on success.

        Return False if ``value`` is too large, the write fails, or too few replicas confirm the
        write. The caller should then use `set`, which is slower but retries and accepts large values.
        """
        if len(value) > SMALL_VALUE:
            return False
        data = ensure_bytes(value)
        return self.try_together(self.set_command(key, data), (key, data)) == b"+OK"

    def set_command(self, key: bytes, value: bytes) -> list[bytes]:
        """Return the command that stores a success."""
        return [b"SET", key, value, *([b"EX", b"%d" % self.expires] if self.expires else [])]

    def try_together(self, write: list[bytes], result: tuple[bytes, Any] | None = None) -> bytes | None:
        """Run the command ``write``, and publish ``result`` (key, value), if any, in one round trip.

        Return the raw reply to ``write``, or None if the attempt fails or too few replicas confirm it.
        """
        write_behind.flush()
        notices = [[b"PUBLISH", result[0], ensure_bytes(result[1])]] if result else []
        replicas, wait = self.cluster.confirming_replicas, self._wait
        commands = [write, *wait, *notices]
        is_split = (
            wait and notices and sum(len(word) for command in commands for word in command) > _ONE_SEGMENT
        )
        with server_waits.request():
            replies: list[bytes] | None = self.client.try_once(commands[:-1] if is_split else commands)
            if not replies or (wait and int(replies[1][1:]) < replicas):
                return None
            return None if is_split and not self.client.try_once(notices) else replies[0]

    def try_group(self, writes: Sequence[write_behind.Write]) -> list[bool]:
        """Store and publish ``writes`` without retrying. Return for each whether the store has confirmed it.

        They share a transaction, and so a flush. In a pipeline, the store would flush after each 16 KiB that
        it reads.
        """
        replicas, commands = self.cluster.confirming_replicas, [write.command for write in writes]
        if not replicas:  # a chord's script publishes by itself
            commands += [[b"PUBLISH", write.key, write.value] for write in writes if not write.is_member]
        replies = writes and self.client.try_once(
            [[b"MULTI"], *commands, [b"EXEC"], *self._wait], len(commands)
        )
        if not replies or (replicas and int(replies[-1][1:]) < replicas):
            return [False] * len(writes)
        stored = [reply in {b"+OK", b":1"} for reply in replies[len(commands) + 2 :][: len(writes)]]
        if replicas and any(stored):
            notices = [[b"PUBLISH", write.key, write.value] for write in compress(writes, stored)]
            if not self.client.try_once(notices):
                return [False] * len(writes)
        return stored

    @property
    def _wait(self) -> list[list[bytes]]:
        replicas = self.cluster.confirming_replicas
        return [[b"WAIT", b"%d" % replicas, b"%d" % CONFIRM_TIMEOUT]] if replicas else []

    def request_confirmation(self, pipe: Any) -> None:
        """Add a WAIT to ``pipe``, if the store is replicated."""
        if self.cluster.store_is_replicated:
            pipe.execute_command("WAIT", self.cluster.confirming_replicas, CONFIRM_TIMEOUT)

    def check_confirmation(self, replies: list[Any]) -> None:
        """Raise `NotConfirmedError` if WAIT's reply, ``replies[1]``, counts too few replicas."""
        if not self.cluster.store_is_replicated:
            return
        if not replies[1] and not self.cluster.result_master:
            # The store's name may have moved to a new primary. Only a new connection finds out.
            self.client.connection_pool.disconnect(inuse_connections=False)
        require_confirmation(replies[1], self.cluster.confirming_replicas)
