"""Keeps a node alive while a task blocks its event loop, and reports the task.

On gevent and eventlet, a call that does not yield stops all of the worker's timers. A thread of the operating
system then sends the watchdog's keep-alives and the broker's heartbeats, and renews the tasks' leases. The
thread must not use `logging` or the worker's store clients: their locks and sockets belong to the greenlets.

No thread runs while C code holds the GIL. One key, `watchdog_timeout`, therefore sets the watchdog, the
heartbeats and the leases together. Without heartbeats, the tasks of a lost host would wait for TCP's
timeouts, which can take hours.
"""

from __future__ import annotations

import contextlib
import math
import os
import sys
import time
from collections.abc import Collection
from typing import Any, Final, Protocol

from celery.concurrency import solo
from celery.worker.state import active_requests
from redis.exceptions import RedisError

from clusterkit.runtime.compat.amqp.heartbeats import ThreadHeartbeat
from clusterkit.runtime.compat.internals import snapshot
from clusterkit.runtime.compat.profiling import stacks
from clusterkit.runtime.compat.worker import green_pools
from clusterkit.runtime.contract.replies import stack_text
from clusterkit.runtime.core.asyncio import event_loop
from clusterkit.runtime.core.config.profiles import LONG_TASK
from clusterkit.runtime.core.store import hangs, leases
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.util.watchdog import watchdog
from clusterkit.runtime.worker.protocols import Connected, PoolOwner

#: Seconds between the ticks of the loop, and between the thread's checks.
_INTERVAL: Final = 2.0
#: Seconds without a tick after which the loop counts as blocked.
_BLOCKED_AFTER: Final = 5.0
#: Seconds to wait for each server of the result store.
_STORE_TIMEOUT: Final = 1.0
_STDERR: Final = 2


class _Consumer(Connected, PoolOwner, Protocol):
    keys: Any


class LoopWatch:
    """Watches the loop of ``consumer``, whose tasks run in the main process. Create it in the main thread."""

    def __init__(self, consumer: _Consumer) -> None:
        self._consumer = consumer
        self._heartbeat: ThreadHeartbeat | None = None
        self._main_greenlet = sys.modules["greenlet"].getcurrent() if consumer.pool.is_green else None
        self._ticked_at = time.monotonic()
        #: The ids of the tasks that block the loop, and since when they do.
        self._blocking: set[str] = set()
        self._blocking_since = 0.0
        cluster = consumer.app.conf.get("clusterkit_cluster_file")
        self._store = cluster and store_client(cluster, retry_for=0, timeout=_STORE_TIMEOUT)
        watchdog.list_tasks = lambda: {request.name for request in snapshot(active_requests)}
        stacks.start_thread(self._run, stacks.native(time, "sleep"))

    def on_connected(self) -> None:
        """Send any further heartbeats on the consumer's new connection."""
        if self._consumer.pool.is_green:
            if not self._heartbeat:
                self._consumer.timer.call_repeatedly(_INTERVAL, self._tick)
            self._heartbeat = ThreadHeartbeat(self._consumer.connection.connection)

    def _tick(self) -> None:
        self._ticked_at = time.monotonic()
        self._blocking = set()

    def _run(self, sleep: Any) -> None:
        while True:
            sleep(_INTERVAL)
            try:
                with contextlib.suppress(RedisError):  # the node's own report logs an outage
                    self._check()
            except Exception as error:  # noqa: BLE001 - the next check may work
                _log(f"cannot check the event loop: {error!r}")

    def _check(self) -> None:
        if self._consumer.pool.is_green:
            self._check_greenlets()
        elif isinstance(self._consumer.pool, solo.TaskPool):
            if running := snapshot(active_requests):
                self._keep_alive(running)
        elif (loop := event_loop.running()) and loop.blocked_for > _BLOCKED_AFTER:
            # Only the async tasks wait: the worker's own loop runs in another thread.
            self._record(loop.blocking_tasks(), loop.blocked_for)

    def _check_greenlets(self) -> None:
        seconds = time.monotonic() - self._ticked_at
        if seconds < _BLOCKED_AFTER:
            return
        running = snapshot(active_requests)
        if not running or _is_executing(self._main_greenlet):  # the worker's own code hangs
            return
        pool = self._consumer.pool
        executing = {
            request for request in running if _is_executing(green_pools.greenlet_of(pool, request.worker_pid))
        }
        if not self._blocking:
            for request in executing:
                stack = stack_text([stacks.described(line) for line in stacks.Reader(request.id).read()])
                _log(
                    f"Task {request.name}[{request.id}] blocks the event loop (docs/howto/pools.md):\n{stack}"
                )
        suspects = executing or running  # a greenlet that a task has spawned has no known owner
        self._keep_alive(suspects)
        if self._heartbeat:
            self._heartbeat.send()
        if held := self._consumer.keys.held():
            leases.update(self._store, held, ())
        self._record({request.name for request in suspects}, seconds)

    def _keep_alive(self, requests: Collection[Any]) -> None:
        """Send a keep-alive, unless ``requests`` have blocked the loop for longer than their time limit."""
        now = time.monotonic()
        runs = {f"{request.id} {request.time_start}" for request in requests}
        if runs != self._blocking:
            self._blocking = runs
            self._blocking_since = now
        of_node = self._consumer.controller.time_limit
        limits = [each.time_limits[0] or each.task.time_limit or of_node or math.inf for each in requests]
        # A restart interrupts the node's other tasks too, so a task's own short limit does not cause one.
        if now - self._blocking_since < max(of_node or LONG_TASK, *limits):
            watchdog.beat_while_blocked()

    def _record(self, tasks: Collection[str], seconds: float) -> None:
        if self._store:
            hangs.write(self._store, hangs.BLOCKED, self._consumer.hostname, tasks, seconds)


def _is_executing(greenlet: Any) -> bool:
    # A greenlet is true from its start to its end, and has a `gr_frame` only while it is suspended.
    return bool(greenlet) and greenlet.gr_frame is None


def _log(text: str) -> None:
    with contextlib.suppress(OSError):
        os.writev(_STDERR, [f"watchdog: {text}\n".encode()])  # eventlet patches `os.write`
