"""Sends Celery control commands, such as revoke and ping, through one quorum queue per worker.

The queue types that Celery itself uses for these commands can stop a worker:

- A classic queue lives on one broker node. While that node is down, the worker cannot declare the queue, so
  it keeps reconnecting and runs no tasks (seen with Celery 5.7 and three RabbitMQ 4.0 nodes).
- An exclusive queue, the default, belongs to one connection. A worker that reconnects cannot use the queue
  until the broker notices that the old connection is dead (kombu #2237).
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import celery.app.control
import kombu.pidbox
from amqp.exceptions import AccessRefused
from celery import current_task
from celery.utils.functional import maybe_list
from kombu import Exchange, Queue, binding
from kombu.utils.imports import symbol_by_name

from clusterkit.runtime.compat.amqp.publishing import durable
from clusterkit.runtime.compat.monitoring import inspector
from clusterkit.runtime.contract import inspection, size_limits
from clusterkit.runtime.contract.queues import COMMANDS_EXCHANGE, EXCHANGE, REVOKES
from clusterkit.runtime.core.access import denial
from clusterkit.runtime.core.publish import connecting
from clusterkit.runtime.core.store import revokes
from clusterkit.runtime.core.store.backend import store_of

#: Seconds before an unused control queue expires. With Celery's 10 it expires and is redeclared during a
#: broker node's outage. The returning node brings back the old queue, which wins the election and replaces
#: the new one. The worker is not notified and stops replying to commands (RabbitMQ 4.0.5).
_EXPIRES = 86_400
#: For a replica of an external node, whose name is never used again. It reconnects within a minute.
_REPLICA_EXPIRES = 120
#: Roles that may send any control command. Other roles revoke through the task exchange.
_ADMIN_ROLES = {"operator", "flower"}
#: Task ids per revoke command. A worker needs about 10 ms for that many, and runs tasks between commands.
_REVOKE_BATCH = 5_000
#: The room for each task id in a command. A UUID needs 40 bytes.
_BYTES_PER_ID = 100
#: The parameters of Celery's `broadcast` after `connection`, in order.
_BROADCAST_OPTIONS = ("reply", "timeout", "limit", "callback", "channel", "pattern", "matcher")


class Mailbox(kombu.pidbox.Mailbox):
    """Celery's mailbox for control commands, changed to give each worker a quorum queue."""

    app: Any = None

    def __init__(self, *args: Any, **options: Any) -> None:
        # Celery would use `task_serializer`, but Flower and the `clusterkit` command accept only JSON.
        super().__init__(*args, **options | {"serializer": "json", "accept": ["json"]})

    @property
    def node_cls(self) -> Any:
        """The class that handles control commands in a worker, with clusterkit's revoke commands."""
        return symbol_by_name("clusterkit.runtime.worker.control:Node")

    def get_queue(self, hostname: str) -> Queue:
        """Return the control queue of the worker node ``hostname``."""
        queue = durable(super().get_queue(hostname))
        queue.queue_arguments = {**(queue.queue_arguments or {}), "x-queue-type": "quorum"}
        cluster = self.app and self.app.conf.get("clusterkit_cluster_file")
        queue.expires = _REPLICA_EXPIRES if cluster and cluster.node else _EXPIRES
        is_limited = bool(cluster and cluster.own_queues)
        source = Exchange(COMMANDS_EXCHANGE if is_limited else EXCHANGE, "topic", no_declare=is_limited)
        of_producers = (binding(source, key) for key in (REVOKES, inspection.ROUTING_KEY))
        queue.bindings = {binding(self.exchange), *of_producers}
        return queue

    def get_reply_queue(self) -> Queue:
        """Return the queue on which this process receives the workers' replies to control commands.

        The broker deletes this queue when it is unused, so it must be redeclared before each command. kombu
        5.7 does that only for a queue with the argument `x-expires`, so this method adds the argument.
        """
        queue = durable(super().get_reply_queue())
        if queue.expires:
            queue.queue_arguments = {"x-expires": int(queue.expires * 1_000)}
        return queue


class Control(celery.app.control.Control):
    """``app.control`` on a cluster: stores revokes in the result store, and replaces dead connections."""

    Mailbox = Mailbox
    mailbox: Any

    def __init__(self, app: Any = None) -> None:
        super().__init__(app)
        self.mailbox.app = app

    def broadcast(
        self,
        command: str,
        arguments: Mapping[str, Any] | None = None,
        destination: Sequence[str] | None = None,
        connection: kombu.Connection | None = None,
        *args: Any,
        **options: Any,
    ) -> Any:
        """Send a control command to workers.

        A pooled connection is dead after a broker restart, and Celery fails with BrokenPipeError. This method
        tests the connection first instead of retrying, because some commands are not idempotent.

        Raises:
            NotAllowedError: this process's user may not send this command.
        """
        options.update(zip(_BROADCAST_OPTIONS, args, strict=False))
        cluster = self.app.conf.get("clusterkit_cluster_file")
        is_inspection = (
            cluster and cluster.producer and command in inspection.COMMANDS and options.get("reply")
        )
        with self._live_connection(connection) as live:
            try:
                if is_inspection:
                    return inspector.ask(self.app, live, command, arguments, destination, **options)
                return super().broadcast(command, arguments, destination, live, **options)
            except AccessRefused as error:
                if is_inspection:
                    raise denial(cluster)(
                        f"{cluster.user_label} may not ask about workers ({command})",
                        next_step=f"{inspection.ADVICE}, or connect with the credentials file operator.json",
                    ) from error
                next_step = (
                    "connect with the credentials file operator.json, which is next to client.json;"
                    " to revoke tasks, revoker.json is enough (docs/reference/workers.md)"
                )
                if current_task:
                    next_step = "no setting allows that in a task: move the call to a producer or a script"
                raise denial(cluster)(
                    f"broker user {live.userid!r} may not send control commands ({command})",
                    next_step=next_step,
                ) from error

    @contextlib.contextmanager
    def _live_connection(self, connection: kombu.Connection | None = None) -> Iterator[kombu.Connection]:
        with self.app.connection_or_acquire(connection) as acquired:
            if acquired.connected:
                try:
                    acquired.channel().close()
                except connecting.lost_errors(acquired):
                    acquired.collect()
            yield acquired

    def revoke(
        self,
        task_id: str | Sequence[str],
        destination: Sequence[str] | None = None,
        terminate: bool = False,  # noqa: FBT001, FBT002 - Celery's signature
        signal: str = "SIGTERM",
        **options: Any,
    ) -> Any:
        """Revoke tasks by id. With ``terminate``, also kill the ones that are running.

        Raises:
            NotAllowedError: this process's user may not revoke tasks.
        """
        ids = [str(given_id) for given_id in maybe_list(task_id) or ()]
        reply, size = None, min(_REVOKE_BATCH, size_limits.largest(self.app) // _BYTES_PER_ID)
        for start in range(0, max(len(ids), 1), size):
            batch = ids[start : start + size]
            stored = self._store_revokes(batch)
            how = {"terminate": terminate, "signal": signal, revokes.ALREADY_STORED: stored}
            # Workers handle commands in order, so a reply to the last batch covers all of them.
            is_last = start + size >= len(ids)
            batch_options = options if is_last else {**options, "reply": False}
            reply = self._send_revoke("revoke", {"task_id": batch, **how}, destination, batch_options)
        return reply

    def revoke_by_stamped_headers(
        self,
        headers: Mapping[str, Any] | list[str],
        destination: Sequence[str] | None = None,
        terminate: bool = False,  # noqa: FBT001, FBT002 - Celery's signature
        signal: str = "SIGTERM",
        **options: Any,
    ) -> Any:
        """Revoke tasks that have one of these stamps. With ``terminate``, also kill the running ones.

        Raises:
            NotAllowedError: this process's user may not revoke tasks.
        """
        stored = self._store_revokes(revokes.stamps(headers))
        how = {"terminate": terminate, "signal": signal, revokes.ALREADY_STORED: stored}
        return self._send_revoke(
            "revoke_by_stamped_headers", {"headers": headers, **how}, destination, options
        )

    def _store_revokes(self, names: list[str]) -> bool:
        """Record revokes in the result store. Return False if the app is not connected to a cluster."""
        backend = store_of(self.app)
        if backend is None:
            return False
        backend.record_revokes(names)
        return True

    def _send_revoke(
        self,
        command: str,
        arguments: dict[str, Any],
        destination: Sequence[str] | None,
        options: dict[str, Any],
    ) -> Any:
        cluster = self.app.conf.get("clusterkit_cluster_file")
        if not cluster or cluster.role in _ADMIN_ROLES:
            return self.broadcast(command, arguments, destination, **options)
        with self.app.producer_or_acquire() as producer:
            producer.publish(
                {"method": command, "arguments": arguments, "destination": destination},
                exchange=EXCHANGE,
                routing_key=REVOKES,
                serializer="json",
                retry=True,
            )
        return None
