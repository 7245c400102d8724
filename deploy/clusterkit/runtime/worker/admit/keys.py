"""Enforces the task options `concurrency_limit`, `unique_key` and `debounce` in the worker's main process.

Before a task with one of these options runs, the worker requests a lease (a lock that expires) from the
result store. If the lease is refused, the worker republishes the message with a delay. The main process
renews the leases, so they do not expire even if a task blocks its pool process.

The worker normally requests the lease when the pool has room for the task. With the `threads` pool, which
queues tasks internally, the worker requests the lease as soon as the message arrives.

Deduplicating in the producer would drop calls if it crashed before publishing, or if its clock were behind.
The options have the prefix `clusterkit_`, or an app's own attribute `debounce` would start to skip calls.
"""

from __future__ import annotations

import math
import random
import threading
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from celery.concurrency import solo, thread
from celery.utils.log import get_logger
from celery.worker.state import reserved_requests
from redis.exceptions import RedisError

from clusterkit.runtime.compat.worker import prefork
from clusterkit.runtime.contract.headers import DELIVERIES, SINCE, Headers
from clusterkit.runtime.core.config import task_keys
from clusterkit.runtime.core.store import leases
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.core.task_counters import counters
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.worker.admit.step import Answer, Policy
from clusterkit.runtime.worker.receive import redelivery
from clusterkit.runtime.worker.settle.republish import Delay

if TYPE_CHECKING:
    from clusterkit.runtime.core.store.leases import Lease
    from clusterkit.runtime.worker.settle.requeue import Backlog

logger = get_logger(__name__)

#: Seconds between checks for killed, cancelled or requeued tasks, and between lease renewals.
_CHECK_INTERVAL, _RENEW_INTERVAL = 1.0, 5.0
#: Seconds to wait for each server of the result store. The main process is blocked meanwhile.
_TIMEOUT: Final = 1.0
#: After a failure, the store is skipped for this multiple of the time that the failure took.
_PAUSE_FACTOR: Final = 4
#: Seconds for which a held task keeps its leases: a rate limit holds it for up to 1 s, then it needs a slot.
_HOLD: Final = 2.0
#: Seconds for which the duplicates of a rate-limited task wait for it, if it is late or was revoked.
_LATE: Final = 15.0
#: Bounds in seconds of a task's delay while the store is down.
_OUTAGE_DELAY: Final = (2.0, 60.0)


@dataclass
class _Run:
    leases: list[Lease]
    started: float = field(default_factory=time.monotonic)
    kept_until: float = math.inf
    """Until then, on the monotonic clock, the leases last although the task is not in the pool."""


class Keys(Policy):
    """Enforces `concurrency_limit`, `unique_key` and `debounce` for the tasks of ``consumer``. Thread-safe.

    Raises:
        BadInputError: a task has invalid options, or the app is not connected to a cluster.
    """

    feature = "a key"

    def __init__(self, consumer: Backlog) -> None:
        self._consumer = consumer
        rules = task_keys.rules_of(consumer.app.tasks)
        self.tasks: dict[str, task_keys.Rules] = {
            name: each for name, each in rules.items() if each.is_unique or each.concurrency_limit
        }
        cluster = consumer.app.conf.get("clusterkit_cluster_file")
        if rules and cluster is None:
            raise BadInputError(
                f"task {min(rules)} has {task_keys.PREFIX}* options, which need a cluster's result store,"
                " but this worker is not connected to a cluster",
                next_step="start the worker with clusterkit up,"
                " or set CLUSTERKIT_CONFIG to the path of the cluster's connection file",
            )
        self._store = store_client(cluster, retry_for=0, timeout=_TIMEOUT) if self.tasks else None
        #: Held during store calls, so that a renewal cannot restore a lease that was just released.
        self._lock = threading.RLock()
        self._runs: dict[Any, _Run] = {}
        #: Leases to release, with their tasks' run times.
        self._to_release: list[tuple[Lease, float | None]] = []
        self._renew_at = self._skip_store_until = 0.0
        self._down_since: float | None = None
        self._is_checking = False

    def ask(self, request: Any) -> Answer | Delay | None:
        """Take the leases of ``request``, or delay it. A duplicate runs at once, only to get its result."""
        self._start_checking()
        rules, fields = self.tasks[request.type], request.request_dict
        headers: Headers = request.message.headers
        with self._lock:
            if run := self._runs.get(request):  # it has kept its leases while it was held
                self._runs[request] = _Run(run.leases)
                return None
            wanted = leases.wanted(rules, request)
            since, wait, result = self._acquire(request, wanted)
        if since is not None:
            headers[SINCE] = since  # for a copy of the message, whichever policy republishes it
        if wait:
            return self._delay(request, wait)
        if headers.get(DELIVERIES):  # an earlier copy of the message may have run
            fields["delivery_info"]["redelivered"] = True
        for header in (SINCE, DELIVERIES):  # a retry would copy them
            fields.pop(header, None)
        if rules.is_unique:
            fields[task_keys.UNIQUE] = result or [wanted[0].name, wanted[0].token]
        if not result:
            return None
        logger.info("Task %s[%s] is skipped: it gets the result of a later run", request.name, request.id)
        counters.deduplicated(request.type)
        return Answer.RUN

    def follow(self, request: Any, answer: Answer | Delay | None, job: Any) -> None:
        """Release the leases of ``request`` if a later policy has delayed it, or else when it ends."""
        with self._lock:
            if request not in self._runs:
                return
            if isinstance(answer, Delay):
                self._postpone(request, answer.seconds)
                return
            self._runs[request].kept_until = time.monotonic() + (_HOLD if answer is Answer.HOLD else 0)

        def conclude() -> int:  # the process gets its next task before this one is settled
            self.release(request)
            return 1

        if job is not None and self._consumer.pool.uses_semaphore:
            prefork.track_job(job, conclude)

    def _postpone(self, request: Any, seconds: int) -> None:
        taken, requested_at = self._runs.pop(request).leases, time.monotonic()
        self._to_release += [(lease, None) for lease in taken]
        try:
            if self.tasks[request.type].is_unique:  # or each duplicate would reserve a start time too
                leases.keep(self._store, taken[0], request.id, seconds + _LATE)
        except (RedisError, OSError) as error:
            self._store_failed(error, requested_at)
        else:
            self._update([])

    def _start_checking(self) -> None:
        if self._is_checking:
            return
        self._is_checking = True
        if isinstance(self._consumer.pool, solo.TaskPool):
            # Its loop is blocked while a task runs. A thread is safe, because this pool does not fork.
            threading.Thread(target=self._check_forever, name="leases", daemon=True).start()
        else:
            self._consumer.timer.call_repeatedly(_CHECK_INTERVAL, self.check)

    def _acquire(self, request: Any, wanted: list[Lease]) -> leases.Answer:
        """Take all the ``wanted`` leases (expiring locks in the result store) for ``request``, or none."""
        answer, requested_at = leases.Answer(request.message.headers.get(SINCE), 0), time.monotonic()
        if self._down_since is not None:
            self.check()  # restore this worker's own leases first
        if self._down_since is not None:
            return answer._replace(wait=self._outage_delay())
        try:
            for position, lease in enumerate(wanted):
                found = leases.acquire(self._store, lease, request.id, answer.since)
                # Each key has its own clock, and a unique task's result depends on the first.
                answer = found._replace(since=answer.since) if position else found
                if answer.wait or answer.result:
                    self._to_release += [(taken, None) for taken in wanted[:position]]
                    self._update([])
                    return answer
        except (RedisError, OSError) as error:
            self._to_release += [(lease, None) for lease in wanted]  # only the reply may have been lost
            self._store_failed(error, requested_at)
            return answer._replace(wait=self._outage_delay())
        self._runs[request] = _Run(wanted)
        return answer

    def _outage_delay(self) -> int:
        shortest, longest = _OUTAGE_DELAY
        lasted = time.monotonic() - (self._down_since or 0)
        return round(random.uniform(shortest, min(shortest + lasted, longest)))  # noqa: S311 - jitter

    def _delay(self, request: Any, seconds: int) -> Delay:
        fields = request.request_dict
        if fields["delivery_info"]["redelivered"] and self._down_since is None:
            # A task may return thousands of times, so requeues of prefetched messages must not add up.
            redelivery.clear_flag_if_unstarted(request.app, fields)
            if not fields["delivery_info"]["redelivered"]:
                request.message.headers.pop("x-delivery-count", None)
        counters.deferred(request.type)
        return Delay(self._consumer.boundary, request, seconds, "waits for its key")

    def release(self, request: Any) -> None:
        """Release the concurrency and uniqueness locks of ``request``, whose task has returned or raised."""
        with self._lock:
            self._end(request)
            if self._down_since is None:
                self._update([])

    def _end(self, request: Any) -> None:
        if run := self._runs.pop(request, None):
            self._to_release += [(lease, time.monotonic() - run.started) for lease in run.leases]

    def _check_forever(self) -> None:
        while True:
            time.sleep(_CHECK_INTERVAL)
            self.check()

    def check(self) -> None:
        """Release the concurrency locks of killed, cancelled or requeued tasks, and renew the other locks."""
        if not self._is_checking:
            return
        with self._lock:
            now, renew = time.monotonic(), []
            for request, run in list(self._runs.items()):
                was_dropped = request.time_start is None and request not in reserved_requests
                if run.kept_until <= now and (was_dropped or not self._consumer.boundary.is_in_pool(request)):
                    self._end(request)
            if now < self._skip_store_until:
                return
            if now >= self._renew_at or self._down_since is not None:
                self._renew_at = now + _RENEW_INTERVAL
                renew = self.held()
            self._update(renew)

    def held(self) -> list[Lease]:
        """Return the leases that this node holds. Takes no lock, so a blocked greenlet cannot delay it."""
        return [lease for run in self._runs.copy().values() for lease in run.leases]

    def close(self) -> None:
        """Release the tasks' concurrency locks when the worker shuts down.

        With the `threads` pool, the locks of tasks that are still running are not released.
        """
        with self._lock:
            if not isinstance(self._consumer.pool, thread.TaskPool):
                for request in list(self._runs):
                    self._end(request)
            self.check()

    def _update(self, renew: list[Lease]) -> None:
        requested_at, to_release = time.monotonic(), self._to_release
        self._to_release = []
        try:
            if renew or to_release:
                leases.update(self._store, renew, to_release)
        except (RedisError, OSError) as error:
            self._to_release += to_release
            self._store_failed(error, requested_at)
        else:
            self._down_since = None

    def _store_failed(self, error: Exception, requested_at: float) -> None:
        now = time.monotonic()
        self._skip_store_until = now + max(_CHECK_INTERVAL / 2, _PAUSE_FACTOR * (now - requested_at))
        if self._down_since is None:
            self._down_since = now
            logger.warning("tasks with a key are delayed until the result store is back: %s", error)
