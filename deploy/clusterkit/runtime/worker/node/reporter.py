"""Writes a worker's task counters and pool usage (`contract.counters`) and periodic runs to the store.

A metrics port on each worker would need a firewall rule, a certificate and a password.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections import Counter
from dataclasses import replace
from typing import Any, Final, Protocol

from celery.concurrency import solo
from celery.utils.log import get_logger
from celery.worker.state import active_requests

from clusterkit.runtime.compat import versions
from clusterkit.runtime.compat.internals import snapshot
from clusterkit.runtime.contract import counters as counts
from clusterkit.runtime.contract.counters import Report
from clusterkit.runtime.contract.node_name import logical, pool_of
from clusterkit.runtime.contract.queues import named
from clusterkit.runtime.core.backoff import Backoff
from clusterkit.runtime.core.config.profiles import LONG_TASK
from clusterkit.runtime.core.store import node_reports, periodic_runs
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.core.task_counters import counters
from clusterkit.runtime.util import host_capacity
from clusterkit.runtime.worker.node import occupancy, running, stalls
from clusterkit.runtime.worker.node.workload import slot_usage
from clusterkit.runtime.worker.protocols import Connected, PoolOwner, is_consuming
from clusterkit.runtime.worker.settle import long_runs

logger = get_logger(__name__)

#: Timeout in seconds for each result store server. The main process is blocked meanwhile.
_TIMEOUT: Final = 1.0
_STARTED: Final = time.time()
#: Seconds between writes of what cannot wait for a report: periodic runs, and the task of a solo node.
_PROMPT_INTERVAL: Final = 0.5


class _Consumer(Connected, PoolOwner, Protocol):
    event_dispatcher: Any


class Reporter:
    """Writes the metrics of ``consumer`` periodically."""

    def __init__(self, consumer: _Consumer) -> None:
        self._consumer = consumer
        cluster = consumer.app.conf.get("clusterkit_cluster_file")
        self._store = cluster and store_client(cluster, retry_for=0, timeout=_TIMEOUT)
        self._backoff = Backoff()
        self._reported_at = 0.0
        self._is_clock_off = False
        self._restarts: int | None = None
        #: The inventory names of the live instances of this worker node, on all hosts.
        self.peers: set[str] = set()
        #: Set by `resize` if autosizing is on.
        self.sizing: dict[str, float] | None = None
        if self._store is None:
            return
        self._stalls = stalls.StallDetector(self._store, consumer.hostname)
        self._occupancy = occupancy.Occupancy()
        counters.expect(consumer.app.tasks)
        if isinstance(consumer.pool, solo.TaskPool):
            # Its loop is blocked while a task runs. A thread is safe, because this pool does not fork.
            threading.Thread(target=self._run, name="reporter", daemon=True).start()
        elif consumer.timer is not None:  # an empty timer is falsy
            consumer.timer.call_repeatedly(counts.INTERVAL, self.report)
            consumer.timer.call_repeatedly(_PROMPT_INTERVAL, self._write_promptly)
            if not versions.DEGRADED:
                consumer.timer.call_repeatedly(counts.INTERVAL, self._requeue_long_runs)

    def _requeue_long_runs(self) -> None:
        if self._backoff.is_over():
            long_runs.requeue(self._store, self._consumer.pool)

    def _run(self) -> None:
        while True:
            for _ in range(int(counts.INTERVAL / _PROMPT_INTERVAL)):
                time.sleep(_PROMPT_INTERVAL)
                if active_requests and (events := self._consumer.event_dispatcher):
                    # Or the task would seem to wait. Celery locks the connection, which solo never reads.
                    events.flush()
                self._write_promptly()
            self.report()

    def _write_promptly(self) -> None:
        if isinstance(self._consumer.pool, solo.TaskPool) and self._backoff.is_over():
            running.report_solo(self._store, self._consumer.hostname)
        periodic_runs.flush(self._store, getattr(self._consumer.controller, "time_limit", None) or LONG_TASK)

    def report(self, *, final: bool = False) -> None:
        """Write the worker's metrics, unless they were just written. ``final`` marks the last write."""
        now = time.monotonic()
        if self._store is not None:
            self._write_promptly()
        if self._store is None or (not final and now - self._reported_at < counts.INTERVAL / 2):
            return
        if not self._backoff.is_over():
            return
        self._reported_at = now
        try:
            if versions.DEGRADED:
                node_reports.write_degraded(
                    self._store, self._consumer.hostname, versions.degradation()["celery"]
                )
            report = self._report(final=final)
            alive = node_reports.write(self._store, self._consumer.hostname, report)
            name = logical(self._consumer.hostname).partition("@")[0]
            self.peers = {node for node in map(logical, alive) if node.partition("@")[0] == name}
            self._backoff.reset()
        except Exception as error:  # noqa: BLE001 - metrics must never affect tasks
            logger.warning(
                "metrics cannot be written to the result store; retrying in %d s: %s",
                self._backoff.start(),
                error,
            )

    def _report(self, *, final: bool) -> Report:
        consumer = self._consumer
        tasks = consumer.task_consumer
        slots, busy = slot_usage(consumer)
        if self._restarts is None:
            self._restarts = node_reports.restarts(self._store, consumer.hostname)
        report = Report(
            pool=pool_of(type(consumer.pool).__module__),
            release=os.environ.get("CLUSTERKIT_RELEASE", ""),
            slots=slots,
            busy=busy,
            queues=tuple(sorted(queue.name for queue in tasks.queues)) if is_consuming(consumer) else (),
            final=final,
            tasks=counters.tasks(),
            sizing=self.sizing,
            blocked=counters.blocked,
            running=dict(
                Counter(named(request.delivery_info) or "" for request in snapshot(active_requests))
            ),
            retrying=counters.retrying(),
            deferred=counters.still_deferred(),
            host=host_capacity.measure(),
            clock_ahead=self._check_clock(),
            started=_STARTED,
            restarts=self._restarts,
            direct=True,
            crashes=counters.crashes(),
            pinning=long_runs.oldest(),
        )
        of_all_names = replace(report, tasks=counters.tasks(math.inf))
        occupants = self._occupancy.measure(of_all_names)
        return replace(report, standstill=self._stalls.measure(of_all_names), occupants=occupants)

    def _check_clock(self) -> float:
        ahead = node_reports.clock_ahead(self._store)
        was_off, self._is_clock_off = self._is_clock_off, abs(ahead) > counts.CLOCK_TOLERANCE
        if self._is_clock_off and not was_off:
            logger.warning(
                "this node's clock is %.0f s %s the result store's, so tasks expire and start at wrong times",
                abs(ahead),
                "ahead of" if ahead > 0 else "behind",
            )
        return ahead
