"""Publishing that ends: with the broker's confirm, or with an error within a deadline.

py-amqp waits for a confirm without limit. While the broker holds publishers back in a memory or disk
alarm there is none, and closing such a connection politely waits as well (celery #5410; neither
``confirm_timeout`` nor ``read_timeout`` helps, because kombu then retries). So the kit's producer does
its own retrying within one deadline and drops a doubtful connection instead of closing it. Dropping
also keeps confirms and messages together: py-amqp takes the next confirm for the message at hand, so
one left over from a failed publish would vouch for a message the broker never got.
"""

from __future__ import annotations

import functools
import math
import time
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

import celery.app.amqp
from amqp.exceptions import AccessRefused, MessageNacked
from celery.app.routes import MapRoute
from kombu.exceptions import EncodeError

from clusterkit.runtime._compat import delays
from clusterkit.runtime._compat.prefetch import TaskConsumer
from clusterkit.runtime._compat.publishing import BaseAMQP, BaseProducer
from clusterkit.runtime._config import hidden_arguments, publish_ids, size_limits
from clusterkit.runtime._config.counters import SENT
from clusterkit.runtime._publish import argsrepr, connecting, priorities, refusals, tracing
from clusterkit.runtime._publish.routes import Router
from clusterkit.runtime.errors import PublishTimeoutError

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.runtime._config.cluster_file import ClusterFile

#: Seconds between two tries.
RETRY_INTERVAL = 0.5
#: Seconds without a confirm after which another node of the broker is tried by who has lost one, how many
#: times as long the next one gets, and the most. The queues that the lost node led have another leader after
#: 7 to 9 s (RabbitMQ 4.0 to 4.3), of which those who connected before may not hear; what cannot be confirmed
#: is refused after 37 s at most. Who has lost none gives a node the most: it may just be busy.
PATIENCE, MORE_PATIENCE, MOST_PATIENCE = 4.0, 1.5, 60.0
#: Seconds that a single wait lasts at most. One without a time-out has that of connecting, with TLS (py-amqp
#: #474): who has no deadline would send a message again every 4 s for as long as the broker is silent.
_LONGEST_WAIT: Final = 86_400.0
#: Of whom a part of the program gets its producers, in place of the process's pool (`frames.captured`).
other_pool: Final[ContextVar[Any]] = ContextVar("other_pool", default=None)


class Producer(BaseProducer):
    """A kombu producer with a deadline in seconds for each publish; None waits for ever."""

    def __init__(self, *args: Any, deadline: float | None = None, **kwargs: Any) -> None:
        self.deadline = deadline
        super().__init__(*args, **kwargs)

    def publish(self, body: Any, *args: Any, **options: Any) -> Any:
        """Publish ``body``; ``timeout`` (seconds) replaces the producer's deadline for this call.

        Raises:
            PublishTimeoutError: no confirm in time. Whether the broker has the message is then
                unknown, so it may run: tasks should be idempotent.
            MessageTooLargeError: the broker would not take it; nothing was sent.
            amqp.exceptions.ChannelError: the broker refused the message (no such queue or exchange).
        """
        retry = options.pop("retry", False)
        options.pop("retry_policy", None)
        options.pop("confirm_timeout", None)
        seconds = options.pop("timeout", None) or self.deadline
        give_up_at = math.inf if seconds is None else time.monotonic() + seconds
        others = len(self.connection.alt) > 1
        patience, next_patience = MOST_PATIENCE if others else math.inf, PATIENCE
        while True:
            now = time.monotonic()
            left = max(min(give_up_at - now, _LONGEST_WAIT), 0.01)
            try:
                self._connect(left)
                with connecting.until(self.connection, now + left, patience):
                    return super().publish(body, *args, timeout=left, confirm_timeout=left, **options)
            except EncodeError:  # nothing was sent
                raise
            except MessageNacked as error:  # a full queue: the connection is fine
                problem: Exception = error
            except self.connection.recoverable_connection_errors as error:
                problem = error
                self._drop_connection()
                if isinstance(error, TimeoutError):  # this node may be cut off from the others
                    self.connection.maybe_switch_next()
                if others and seconds is not None:  # without a deadline there is time for what a node says
                    patience = next_patience
                    next_patience = min(next_patience * MORE_PATIENCE, MOST_PATIENCE)
            except BaseException:
                self._drop_connection()
                raise
            if not retry or time.monotonic() + RETRY_INTERVAL >= give_up_at:
                why = _why(problem, seconds, of_task="task" in (options.get("headers") or ()))
                raise PublishTimeoutError(
                    why, next_step="make cluster-status shows alarms and full queues"
                ) from problem
            time.sleep(RETRY_INTERVAL)

    def send(  # noqa: PLR0913, PLR0917 - kombu's signature
        self,
        body: Any,
        priority: int | None,
        content_type: str,
        content_encoding: str,
        headers: Any,
        properties: Any,
        routing_key: str,
        *args: Any,
    ) -> Any:
        """Check the size of a serialized message, adapt its priority to the broker, and send it."""
        size_limits.check(body, headers.get("task"))
        priority = priorities.fitted(priority, self.connection.connection, routing_key)
        return super().send(
            body, priority, content_type, content_encoding, headers, properties, routing_key, *args
        )

    def _connect(self, seconds: float) -> None:
        if not self.connection.connected:
            # One round of all brokers; the loop around it is `publish`.
            connecting.connect(self.connection, seconds)
            self.revive(self.connection)

    def _drop_connection(self) -> None:
        self.connection.collect()
        self.revive(self.connection)


def _why(problem: Exception, seconds: float | None, *, of_task: bool) -> str:
    if isinstance(problem, MessageNacked):
        return "the broker refused the message: the queue is full"
    if isinstance(problem, TimeoutError) and seconds is not None:
        return (
            f"the broker did not confirm the message within {seconds:g} s: it holds publishers back"
            f" (an alarm), or cannot be reached{'; the task may still run' if of_task else ''}"
        )
    return f"the broker cannot be reached: {problem}"


class CapturableAMQP(celery.app.amqp.AMQP):
    """Celery's own message sender, for an app without a cluster; the outbox can capture its messages."""

    @property
    def producer_pool(self) -> Any:
        """The pool in `other_pool` if there is one, otherwise Celery's."""
        return other_pool.get() or super().producer_pool


class AMQP(CapturableAMQP, BaseAMQP):
    """Celery's message sender with the kit's producer, and its consumer with the kit's."""

    Consumer = TaskConsumer

    @property
    def Producer(self) -> Callable[..., Producer]:  # noqa: N802 - Celery's name; beat makes its own with it
        """Makes a producer with the deadline of this process's role."""
        return functools.partial(Producer, deadline=self.app.conf.get("clusterkit_publish_deadline"))

    @property
    def producer_pool(self) -> Any:
        """The app's own pool of producers: with kombu's, all apps of a broker had the first's deadline."""
        return other_pool.get() or self.own_producer_pool()

    def Router(self, queues: Any = None, create_missing: Any = None) -> Router:  # noqa: N802 - Celery's name
        """Return what finds a task's queue."""
        missing = self.app.either("task_create_missing_queues", create_missing)
        return Router(self.routes, queues or self.queues, missing, app=self.app)

    def as_task_v2(
        self, task_id: str, name: str, args: Any = None, kwargs: Any = None, *more: Any, **options: Any
    ) -> Any:
        """Make the message of a task; Celery makes the texts of its arguments only where that is not easy."""
        running = self.app.current_task
        if running is not None and running.request.id == task_id:  # a retry: Celery would drop the texts
            for field in ("args", "kwargs"):
                if options.get(f"{field}repr") is None:
                    options[f"{field}repr"] = hidden_arguments.text(self.app, running.request, field)
        if options.get("argsrepr") is None:
            options["argsrepr"] = argsrepr.plain(args or (), self.argsrepr_maxsize)
        if options.get("kwargsrepr") is None:
            options["kwargsrepr"] = argsrepr.plain(kwargs or {}, self.kwargsrepr_maxsize)
        return super().as_task_v2(task_id, name, args, kwargs, *more, **options)

    def flush_routes(self) -> None:
        """Take the app's routes; what they do not name goes where the deployed release has it."""
        super().flush_routes()
        cluster: ClusterFile | None = self.app.conf.get("clusterkit_cluster_file")
        if cluster:
            release = {name: {"queue": queue} for name, queue in cluster.tasks.items() if queue}
            self.append_route(MapRoute(release))

    def wrap_task_sender(self, send: Callable[..., Any]) -> Callable[..., Any]:
        """Return Celery's ``send``, extended with default options, publish time and tracing."""
        priority = self.app.conf.task_default_priority

        def send_task_message(producer: Any, name: str, message: Any, **options: Any) -> Any:
            # Without this a confirm also comes for a message that no queue took (NO_ROUTE otherwise).
            if options.get("mandatory") is None:  # as a task has it, when the call names a queue
                options["mandatory"] = True
            # What is sent by its name has 0 otherwise, and waits for all others from RabbitMQ 4.3 on.
            options.setdefault("priority", priority)
            # Over what a retry takes along of the message before it.
            carried = options.get("headers") or {}
            headers = options["headers"] = {**carried, SENT: time.time()}
            if SENT in carried:
                headers[publish_ids.FIRST_SENT] = publish_ids.called_at(carried)
            delays.round_up(self.app, message, options)
            try:
                with tracing.sending(name, message.headers.get("id", ""), headers):
                    return send(producer, name, message, **options)
            except AccessRefused as error:
                raise refusals.explained(error, self.app) from error

        return send_task_message
