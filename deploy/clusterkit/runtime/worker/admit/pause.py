"""Stops a worker from starting tasks from the queues that an operator has paused.

The worker reads the list of paused queues from the result store before it starts consuming, on a control
command, and every 10 s. It must return prefetched messages without requeuing them, because each requeue
counts towards RabbitMQ's delivery limit. So it pauses in three steps, 0.5 s apart:

1. Keep the queue's tasks in memory instead of starting them. Deliveries stop when the prefetch limit is
   reached or the queue is empty.
2. Cancel the queue's consumers. No message is in transit by now, so the broker has none to requeue.
3. Publish copies of the kept messages to the queue, and acknowledge the originals.

Pausing by revoking a permission would stop the worker's other queues too.
"""

from __future__ import annotations

import functools
import math
import time
from collections import deque
from typing import Any, Final, Protocol

from celery import bootsteps
from celery.utils.log import get_logger
from celery.worker.control import control_command
from celery.worker.state import active_requests, reserved_requests, task_reserved
from redis.exceptions import RedisError

from clusterkit.runtime.compat.internals import snapshot
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.contract.replies import PAUSES_COMMAND, PauseState, Stats
from clusterkit.runtime.core.backoff import Backoff
from clusterkit.runtime.core.store import paused_queues
from clusterkit.runtime.core.store.backend import store_of
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.worker.admit.step import Answer, Policy
from clusterkit.runtime.worker.node import resize
from clusterkit.runtime.worker.node.queue_depth import Querying
from clusterkit.runtime.worker.protocols import ControlState, is_consuming
from clusterkit.runtime.worker.settle import republish, requeue

logger = get_logger(__name__)

#: Seconds between the steps of a pause.
_STEP: Final = 0.5
#: Seconds between reads of the pauses, and between attempts while the node cannot consume without them.
_POLL_INTERVAL, _RETRY_INTERVAL = 10.0, 2.0
#: Seconds that the main process waits for the result store.
_STORE_TIMEOUT: Final = 1.0
#: Seconds for which the main process republishes before it attends to other work.
_SLICE: Final = 0.2


class _Consumer(Querying, Protocol):
    hostname: str
    pauses: Pauses

    def synchronize(self) -> None: ...


class Pauses(Policy):
    """Tracks which queues an operator has paused, and stops ``consumer`` from starting their tasks."""

    feature = "a queue that is being paused"
    needs_slot = False

    def __init__(self, consumer: _Consumer) -> None:
        self._consumer = consumer
        # An app that has replaced the cluster's result backend by force may have no access to the store.
        cluster = consumer.app.conf.get("clusterkit_cluster_file") if store_of(consumer.app) else None
        self._names: tuple[str, ...] = cluster.queues if cluster else ()
        self._store: Any = cluster and store_client(cluster, retry_for=0, timeout=_STORE_TIMEOUT)
        #: Paused queue -> when the node learned of the pause, on the monotonic clock.
        self.queues: dict[str, float] = {}
        #: Whether the pauses have ever been read. Until then, it consumes no queue.
        self._known = not cluster
        #: The tasks that were held back, each with its queue: to be republished, and kept after an error.
        self._held: deque[tuple[str, Any]] = deque()
        self._kept: list[tuple[str, Any]] = []
        #: Queue without consumers -> when they were cancelled. It catches up with `queues` in `_apply`.
        self._stopped: dict[str, float] = {}
        self._reads, self._read_at, self._backoff = 0, 0.0, Backoff()
        self._timer: Any = None
        if cluster and consumer.timer is not None:  # an empty timer is falsy
            consumer.timer.call_repeatedly(_RETRY_INTERVAL, self._poll)

    @property
    def _is_stopping(self) -> bool:
        """Whether a queue has been paused, but this worker has not yet cancelled its consumer."""
        return bool(self.queues.keys() - self._stopped.keys())

    def before_consuming(self) -> None:
        """Read the paused queues from the result store, so that a new connection does not consume them.

        If the store is down, the last known pauses apply.
        """
        if not self._store:
            return
        self._read()
        self._stopped = dict.fromkeys(self.queues if self._known else self._names, 0.0)
        self._consumer.task_consumer.suspended = set(self._stopped)

    def refresh(self) -> None:
        """Read the paused queues from the result store, and start to stop or resume their consumers."""
        if self._store:
            self._read()
            self._schedule()

    def state(self) -> PauseState:
        """Return this worker's progress in pausing and resuming queues."""
        running = snapshot(active_requests) if self.queues else set()
        reserved = snapshot(reserved_requests) if self.queues else set()
        unstarted, tasks = {self.queue_of(each) for each in reserved - running}, self._consumer.task_consumer
        settling = (self.queues.keys() ^ self._stopped.keys()) | (self.queues.keys() & unstarted)
        settling |= {queue for queue, _ in tuple(self._held)}
        active, kept = [self.queue_of(each) for each in running], [queue for queue, _ in self._kept]
        return {
            "known": self._known,
            "queues": [queue.name for queue in tasks.queues] if tasks else [],
            "paused": sorted(self.queues),
            "settling": sorted(settling) if is_consuming(self._consumer) else [],
            "running": {queue: active.count(queue) for queue in self.queues},
            "kept": {queue: kept.count(queue) for queue in self.queues},
        }

    def needs_parsing(self, _name: str) -> bool:
        """Return whether messages of a paused queue, of any task, can still arrive."""
        return self._is_stopping

    def ask(self, request: Any) -> Answer | None:
        """Hold ``request`` if its queue is paused."""
        queue = self.queue_of(request)
        if queue not in self.queues:
            return None
        self._held.append((queue, request))
        return Answer.HOLD

    def withdraw(self) -> list[Any]:
        """Remove and return the prefetched requests that were held back because their queue is paused."""
        requests = [request for _, request in (*self._held, *self._kept)]
        self._held.clear()
        self._kept.clear()
        return requests

    def queue_of(self, request: Any) -> str:
        """Return the queue from which ``request`` was delivered."""
        # The routing key is another queue's after `queue remove` has redirected delayed tasks.
        info, tasks = request.message.delivery_info, self._consumer.task_consumer
        return (tasks and tasks.queue_of(info.get("consumer_tag"))) or named(info) or ""

    def _poll(self) -> None:
        is_due = time.monotonic() - self._read_at >= _POLL_INTERVAL and self._backoff.is_over()
        if is_consuming(self._consumer) and (is_due or not self._known):
            self.refresh()

    def _read(self) -> None:
        self._reads = number = self._reads + 1
        self._read_at = time.monotonic()
        try:
            current = paused_queues.read(self._store, self._names, self._consumer.hostname.partition("@")[2])
        except (RedisError, OSError) as error:
            if self._backoff.is_over():
                self._backoff.start()
                effect = "the node keeps those it knows" if self._known else "the node consumes no queue yet"
                logger.warning("cannot read the pauses from the result store, so %s: %s", effect, error)
            return
        if number != self._reads:  # another greenlet has started a later read
            return
        self._backoff.reset()
        for queue in current.keys() - self.queues.keys():
            logger.info("%s", current[queue])
        for queue in self.queues.keys() - current.keys():
            logger.info("queue %s was resumed", queue)
        self.queues = {queue: self.queues.get(queue, time.monotonic()) for queue in current}
        self.tasks = self._consumer.app.tasks if current else ()
        self._known = True

    def _schedule(self) -> None:
        if is_consuming(self._consumer) and (self._held or self.queues.keys() != self._stopped.keys()):
            self._consumer.call_soon(self._apply)  # only the loop may wait for the broker
            # The reply wakes the loop, which may block for seconds.
            self._consumer.depths.query(queue.name for queue in self._consumer.task_consumer.queues[:1])

    def _apply(self) -> None:
        """Continue pausing or resuming queues, and set a timer to call this method again.

        Pausing a queue takes several calls. The first stops its tasks from starting, a later one cancels its
        consumers, and the last ones return its prefetched messages to the broker.
        """
        if not (is_consuming(self._consumer) and self._known):
            return
        self._hold_waiting()
        now = time.monotonic()
        stopped = {queue for queue, at in self.queues.items() if queue in self._stopped or now - at >= _STEP}
        if stopped != self._stopped.keys():
            self._consumer.task_consumer.suspend(stopped)
            resize.update_prefetch(self._consumer)
            self._stopped = {queue: self._stopped.get(queue, time.monotonic()) for queue in stopped}
        self._release_resumed()
        until = time.monotonic() + _SLICE
        while self._has_due() and time.monotonic() < until:
            queue, request = self._held.popleft()
            republish.to_queue(request, queue, functools.partial(self._keep, queue, request))
        if self._timer:
            self._timer.cancel()
        self._timer = self._consumer.timer.call_after(0 if self._has_due() else _STEP, self._schedule)

    def _hold_waiting(self) -> None:
        consumer = self._consumer
        if not self._is_stopping:
            return
        consumer.synchronize()
        paused = {each for each in requeue.waiting(consumer) if self.queue_of(each) in self.queues}
        for request in requeue.withdraw_waiting(consumer, paused):
            consumer.on_task_request(request)  # which asks this policy again

    def _release_resumed(self) -> None:
        """Run the tasks that were held back during a pause, if their queue has since been resumed."""
        resumed = [request for queue, request in (*self._held, *self._kept) if queue not in self.queues]
        if resumed:
            self._held = deque(each for each in self._held if each[0] in self.queues)
            self._kept = [each for each in self._kept if each[0] in self.queues]
        for request in resumed:
            task_reserved(request)
            self._consumer.on_task_request(request)

    def _has_due(self) -> bool:
        # The delay lets the other nodes cancel their consumers first.
        queue = self._held[0][0] if self._held else ""
        return queue in self.queues and time.monotonic() - self._stopped.get(queue, math.inf) >= _STEP

    def _keep(self, queue: str, request: Any, problem: str) -> None:
        # Not tried again: each attempt that times out may add a copy.
        self._kept += [(queue, request), *(each for each in self._held if each[0] == queue)]
        self._held = deque(each for each in self._held if each[0] != queue)
        logger.warning("prefetched messages of the paused queue %s stay in this node: %s", queue, problem)


@control_command(name=PAUSES_COMMAND)  # type: ignore[untyped-decorator]
def sync_pauses(state: ControlState[_Consumer]) -> PauseState:
    """Reload the list of paused queues, and reply with this worker's progress in pausing them."""
    state.consumer.pauses.refresh()
    return state.consumer.pauses.state()


class PauseStep(bootsteps.StartStopStep):
    """Bootstep that adds the worker's progress in pausing and resuming queues to ``inspect stats``."""

    def info(self, consumer: _Consumer) -> Stats:
        """Return this node's progress in pausing and resuming queues, for ``inspect stats``."""
        return {"clusterkit_pauses": consumer.pauses.state()}
