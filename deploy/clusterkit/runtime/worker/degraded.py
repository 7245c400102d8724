"""The fallback consumer for Celery versions that clusterkit was not tested with.

It is Celery's own consumer, plus metrics, watchdog keep-alives, dead-letter handling and clusterkit's control
commands.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any, ClassVar

import celery.worker.consumer
from celery import bootsteps
from celery.utils.log import get_logger
from celery.worker import state
from kombu import Connection, Message

import clusterkit.runtime.worker.node.cached_values
import clusterkit.runtime.worker.node.commands  # registers control commands
import clusterkit.runtime.worker.node.garbage  # noqa: F401 - connects a receiver
from clusterkit.runtime.compat import versions
from clusterkit.runtime.compat.monitoring.events import without_confirms
from clusterkit.runtime.contract.replies import Stats
from clusterkit.runtime.core.store.backend import expiry_settings
from clusterkit.runtime.core.task_counters import counters
from clusterkit.runtime.util import probes
from clusterkit.runtime.util.watchdog import INTERVAL, watchdog
from clusterkit.runtime.worker.node import resize
from clusterkit.runtime.worker.node.autosize import Bounds
from clusterkit.runtime.worker.node.notifier_launcher import Notifier
from clusterkit.runtime.worker.node.reporter import Reporter

logger = get_logger(__name__)


def concurrency() -> int | None:
    """Return the concurrency (of a range, the maximum) in ``$CLUSTERKIT_NODE_FILE``, or None if unset."""
    path = os.environ.get(resize.NODE_FILE_VARIABLE)
    size = resize.read(Path(path)) if path else None
    return size.max if isinstance(size, Bounds) else size


class Consumer(celery.worker.consumer.Consumer):
    """The consumer for a Celery version that clusterkit was not tested with.

    It overrides only public methods, and leaves task execution to Celery.
    """

    class Blueprint(celery.worker.consumer.Consumer.Blueprint):
        """Celery's consumer bootsteps, with clusterkit's control commands, metrics and watchdog."""

        default_steps: ClassVar = [
            *(
                "clusterkit.runtime.worker.control:ControlStep" if step.endswith(":Control") else step
                for step in celery.worker.consumer.Consumer.Blueprint.default_steps
            ),
            f"{__name__}:SupervisionStep",
        ]

    def ensure_connected(self, conn: Connection) -> Connection:
        """Connect ``conn``, and disable global (per-channel) prefetch, which quorum queues do not support."""
        connection = super().ensure_connected(without_confirms(conn))
        versions.disable_global_prefetch(connection)
        return connection

    def on_decode_error(self, message: Message, exc: Exception) -> None:
        """Dead-letter a message that cannot be decoded. Celery would acknowledge it."""
        logger.critical("message dead-lettered: %s: %s", type(exc).__name__, exc)
        message.reject_log_error(logger, self.connection_errors)

    def synchronize(self) -> None:
        """Do nothing: with this consumer, `celery.worker.state` is always up to date.

        The method exists because clusterkit's control commands call it before they read that state.
        """


class SupervisionStep(bootsteps.StartStopStep):
    """Bootstep that supervises a worker on an untested Celery version.

    It periodically sends watchdog keep-alives, reports metrics, and keeps the process that reports
    dead-lettered tasks running. It restarts the worker when `worker scale` has changed the concurrency.
    """

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Consumer, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        logger.warning("degraded mode: Celery %s is untested; see docs/support.md", celery.__version__)
        self._reporter = Reporter(consumer)
        self._notifier = Notifier(consumer.hostname, expiry_settings(consumer.app))
        self._counted: Counter[str] = Counter()
        #: None while the node is reconnecting or stopping.
        self._timer: Any = None
        self._thread: threading.Thread | None = None

    def start(self, consumer: Consumer) -> None:
        """Start the timer that sends metrics and watchdog keep-alives. Celery calls this on every connect."""
        self._timer = consumer.timer.call_repeatedly(resize.INTERVAL, self._tick, (consumer,))
        probes.status.report(probes.READY)

    def stop(self, _consumer: Consumer) -> None:
        """Cancel this step's timer, because the worker is about to reconnect or exit.

        A thread takes over sending keep-alives, so that the watchdog does not kill the worker meanwhile.
        """
        if self._timer:
            self._timer.cancel()
        self._timer = None
        probes.status.report("disconnected")
        if self._thread is None:
            self._thread = threading.Thread(target=self._beat_while_stopped, name="watchdog", daemon=True)
            self._thread.start()

    def shutdown(self, _consumer: Consumer) -> None:
        """Write the worker's final metrics to the result store before the worker exits."""
        self._reporter.report(final=True)

    def info(self, consumer: Consumer) -> Stats:
        """Add to ``inspect stats`` the pool, the untested Celery version and the guarantees it lacks."""
        kind = type(consumer.pool)  # the status needs it, and Celery 5.2 does not report it
        pool = {"implementation": f"{kind.__module__}:{kind.__name__}", **consumer.pool.info}
        return {"clusterkit_degraded": versions.degradation(), "pool": pool}

    def _tick(self, consumer: Consumer) -> None:
        watchdog.arm(consumer.hostname)
        watchdog.beat()
        self._notifier.start()
        # A deployment accepts a node with a backlog only if the node reports that it starts tasks.
        for name in (state.total_count.copy() - self._counted).elements():
            counters.started(name, None, redelivered=False)
            self._counted[name] += 1
        self._reporter.report()
        if state.should_stop is None and concurrency() not in {None, consumer.controller.concurrency}:
            logger.info("restarting to change the concurrency")
            os.kill(os.getpid(), signal.SIGTERM)  # a warm shutdown; the service manager starts the node again

    def _beat_while_stopped(self) -> None:
        while True:
            if self._timer is None:
                if state.should_stop is not None:
                    watchdog.stopping()
                watchdog.beat()
            time.sleep(INTERVAL)
