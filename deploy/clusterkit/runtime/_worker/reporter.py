"""Has the result store know what a worker node counts and how busy it is (`runtime._config.counters`)."""

from __future__ import annotations

import os
import threading
import time
from typing import TYPE_CHECKING, Any, Final

from celery import bootsteps
from celery.concurrency import solo
from celery.utils.log import get_logger

from clusterkit.runtime._config import counters as counts
from clusterkit.runtime._config.counters import Report, counters
from clusterkit.runtime._config.node_name import logical, pool_of
from clusterkit.runtime._store.connection import store_client
from clusterkit.runtime._util import host_capacity
from clusterkit.runtime._util.backoff import Pause
from clusterkit.runtime._worker.workload import slots

if TYPE_CHECKING:
    import logging

    import redis

logger: logging.Logger = get_logger(__name__)

#: Seconds that the store may take to answer, once for each server asked: the main process waits for it.
_TIMEOUT: Final = 1.0


class Reporter:
    """Writes the reports of a worker's ``consumer``."""

    def __init__(self, consumer: Any) -> None:
        self._consumer = consumer
        self._cluster = consumer.app.conf.get("clusterkit_cluster_file")
        self._store: redis.Redis | None = None
        self._pause = Pause()
        self._told = 0.0
        #: The same worker node on all hosts, by the inventory's names, as far as it is alive there.
        self.peers: set[str] = set()
        #: Set by a node that sizes itself.
        self.sizing: dict[str, float] | None = None
        if self._cluster is None:
            return
        counters.expect(consumer.app.tasks)
        if isinstance(consumer.pool, solo.TaskPool):
            # Its main process stands still while a task runs, and forks no process that a thread could harm.
            threading.Thread(target=self._run, name="reporter", daemon=True).start()
        elif consumer.timer is not None:  # an empty one counts as false
            consumer.timer.call_repeatedly(counts.INTERVAL, self.report)

    def _run(self) -> None:
        while True:
            time.sleep(counts.INTERVAL)
            self.report()

    def report(self, *, ended: bool = False) -> None:
        """Write a report, unless there was one a moment ago; ``ended``: it is the last, no task runs."""
        now = time.monotonic()
        if self._cluster is None or (not ended and now - self._told < counts.INTERVAL / 2):
            return
        if not self._pause.is_over():
            return
        self._told = now
        try:
            if self._store is None:
                self._store = store_client(self._cluster, retry_for=0, timeout=_TIMEOUT)
            alive = counts.write(self._store, self._consumer.hostname, self._report(ended=ended))
            name = logical(self._consumer.hostname).partition("@")[0]
            self.peers = {node for node in map(logical, alive) if node.partition("@")[0] == name}
            self._pause.forget()
        except Exception as trouble:  # noqa: BLE001 - figures are worth no trouble at all
            logger.warning(
                "metrics cannot be written to the result store; next try in %d s: %s",
                self._pause.begin(),
                trouble,
            )

    def _report(self, *, ended: bool) -> Report:
        consumer = self._consumer
        tasks = consumer.task_consumer
        consumes = consumer.blueprint.state == bootsteps.RUN and consumer.connection and tasks
        taken = slots(consumer)
        return Report(
            pool=pool_of(type(consumer.pool).__module__),
            release=os.environ.get("CLUSTERKIT_RELEASE", ""),
            slots=taken[0],
            busy=taken[1],
            queues=tuple(sorted(queue.name for queue in tasks.queues)) if consumes else (),
            ended=ended,
            tasks=counters.tasks(),
            sizing=self.sizing,
            host=host_capacity.room(),
        )
