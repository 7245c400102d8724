"""A worker node without a broker, whose tasks block and whose event loop runs only when a test says so."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

from celery import Celery, current_task
from celery.app import trace
from celery.concurrency import get_implementation
from celery.exceptions import Ignore, Reject

from clusterkit.runtime.compat.amqp import wire
from clusterkit.runtime.compat.monitoring.events import BufferedDispatcher
from clusterkit.runtime.compat.results.ignored_results import REPLACED
from clusterkit.runtime.configuration import protect
from clusterkit.runtime.contract.attempts import Attempt
from clusterkit.runtime.contract.headers import ENTRY
from clusterkit.runtime.core import server_waits
from clusterkit.runtime.worker.consumer import Consumer
from clusterkit.runtime.worker.execute import batch_job, runs
from tests.support.fakes import amqpsocket
from tests.support.fakes.workernode import Node
from tests.support.inputs.malformed_messages import Fuzzed

TIMEOUT = 60
#: The bytes that the action "work" allocates.
BALLAST = 50 * 2**20
#: Task name -> its options. All tasks run `step`.
TASKS: dict[str, dict[str, Any]] = {
    **{name: {} for name in ("short", "long", "new", "gate")},
    "soft limit": {"soft_time_limit": 50},
    "limited": {"time_limit": 2},
    "early ack": {"acks_late": False},
}


class KeywordError(Exception):
    """Can be pickled, but not unpickled."""

    def __init__(self, *, status: int) -> None:
        super().__init__(status)


def step(folder: str, name: str, action: str) -> str | None:
    with Path(folder, "runs").open("a", encoding="utf-8") as file:
        file.write(f"{name}\n")
    while action == "block" and not Path(folder, f"release-{name}").exists():
        time.sleep(0.002)
    if action == "wait":
        with server_waits.request():
            time.sleep(TIMEOUT)
    if action == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    if action == "work":
        until, _ballast = time.thread_time() + 0.05, b"x" * BALLAST
        while time.thread_time() < until:
            pass
    if action == "retry":
        raise current_task.retry(exc=LookupError("no row"), countdown=5)
    errors = {
        "reject": Reject("no"),
        "fail": LookupError("no row"),
        "unpicklable": Reject(KeywordError(status=503), requeue=True),
        "ignore": Ignore(),
        "replace": Ignore(REPLACED),
    }
    if action in errors:
        raise errors[action]
    return urlsplit(action).password


class Worker(Node):
    """Celery's worker with clusterkit's consumer. Its event loop runs only inside `until`."""

    def __init__(self, folder: Path, pool: str, concurrency: int) -> None:
        self.folder = folder
        (folder / "runs").touch()
        self.app = protect(
            Celery("unit", broker="memory://", backend="cache+memory://", set_as_current=False)
        )
        self.app.conf.update(task_ignore_result=True, worker_lost_wait=0.01, worker_send_task_events=False)
        for name, options in TASKS.items():
            self.app.task(step, name=name, shared=False, **options)
        super().__init__(self.app, get_implementation(pool), Consumer, concurrency)
        self.batches = self.consumer.batches
        self.tags: dict[str, int] = {}
        #: The task ids of each job that was sent to the pool.
        self.jobs: list[list[str]] = []
        apply = self.consumer.boundary.apply_unguarded

        def record(target: Any, args: Any, *more: Any, **options: Any) -> Any:
            own = args[2:3] if target is runs.in_pool_process else args[1:2]
            self.jobs.append([job[1] for job in args[1]] if target is batch_job.run else [*own])
            return apply(target, args, *more, **options)

        self.consumer.boundary.apply_unguarded = record

    def start(self) -> None:
        trace.setup_worker_optimizations(self.app)
        self._cleanup.callback(trace.reset_worker_optimizations, self.app)
        super().start()
        if self.pool.uses_semaphore:
            self.pool.register_with_event_loop(self.hub)
            self.hub.call_repeatedly(0.005, self.pool.maintain_pool)  # Celery finds lost jobs only every 5 s
        elif self.hub:
            self.hub.call_repeatedly(0.005, int)  # without sockets, the loop sleeps until its next timer

    def send(self, names: str, task: str = "short", *, again: bool = False, **actions: str) -> None:
        """Deliver one message for each of the space-separated ``names``, which are the task ids."""
        for name in names.split():
            sent = self._call(name, task, actions.get(name, ""))
            self.tags[name] = self.receive(sent, again=again).delivery_tag

    def _call(self, name: str, task: str, action: str = "") -> Fuzzed:
        headers: dict[str, Any] = {"task": task, "id": name}
        if name.startswith("member"):
            headers |= {"group": "group", "group_index": 0}
        if name.startswith("periodic"):
            headers[ENTRY] = "nightly"
        if name.startswith("login"):
            action = f"db://app:password-of-{name}@host"
        if action == "own limit":
            headers["timelimit"] = [50, None]
        return Fuzzed(headers, json.dumps([[str(self.folder), name, action], {}, {}]).encode())

    @contextlib.contextmanager
    def fast_path(self) -> Iterator[Callable[[str], None]]:
        """Turn on task events, and yield a function like `send` whose messages arrive on a socket."""
        consumer, tags = self.consumer, itertools.count(1)
        with amqpsocket.connected() as (broker, channel), self.app.connection_for_write() as events:
            consumer.event_dispatcher = BufferedDispatcher(events, app=self.app, buffer_group=["task"])
            consumer.task_consumer = SimpleNamespace(channel=channel, _receive_callback=print, accept=None)
            consumer.acks, consumer.qos_global = wire.Acks(consumer.call_soon), False
            channel.callbacks = {"tasks": print}
            wire.Splitter(
                consumer.task_consumer,
                consumer.acks,
                self.batches.short_task,
                self.batches.submit_unparsed,
                (),
            )

            def deliver(names: str) -> None:
                for name in names.split():
                    broker.sendall(amqpsocket.frames(self._call(name, "short"), next(tags)))
                wire.read_messages(channel.connection, self.hub)

            yield deliver
            self.run_for(0.01)  # send the last acknowledgements

    def record_events(self) -> None:
        """Turn on task events, and keep them for `attempts`."""
        events = BufferedDispatcher(
            self.app.connection_for_write(), self.consumer.hostname, app=self.app, buffer_group=["task"]
        )
        self._cleanup.callback(events.connection.release)
        self.consumer.event_dispatcher = events
        self.consumer.update_strategies()

    def attempts(self, name: str) -> list[Attempt]:
        """Return the ended attempts of the task ``name`` in the unsent events."""
        entries = self.consumer.event_dispatcher.task_events
        texts = [entry if isinstance(entry, str) else json.dumps(entry) for entry in entries]
        events = [event for event in json.loads(f"[{','.join(texts)}]") if event["uuid"] == name]
        reported = (Attempt.from_event(event, event["timestamp"]) for event in events)
        return [attempt for attempt in reported if attempt and attempt.ended]

    def occupy(self, names: str = "gate") -> None:
        """Block one process for each of ``names``, so that later messages wait."""
        self.send(names, "gate", again=False, **dict.fromkeys(names.split(), "block"))
        self.until(lambda: set(names.split()) <= set(self.runs))

    def release(self, name: str = "gate") -> None:
        (self.folder / f"release-{name}").touch()

    def next_job(self, after: str = "gate") -> list[str]:
        """Finish the task ``after``, and return the next job."""
        count = len(self.jobs)
        self.release(after)
        self.until(lambda: len(self.jobs) > count)
        return self.jobs[count]

    def batch(self, names: str, task: str = "short", **actions: str) -> list[str]:
        """Queue tasks behind the only process, and return the first job that is made of them."""
        self.occupy()
        self.send(names, task, again=False, **actions)
        return self.next_job()

    def until(self, condition: Callable[[], Any]) -> None:
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            assert time.monotonic() < deadline, (self.jobs, self.runs, self.channel.settled)
            if self.hub:
                self.hub.run_once()
            else:
                time.sleep(0.001)  # gevent's

    def run_for(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        self.until(lambda: time.monotonic() > end)

    def fate(self, name: str) -> str | None:
        return self.channel.settled.get(self.tags[name])

    def settled(self, names: str) -> list[str | None]:
        """Wait until these messages are settled, and return how."""
        self.until(lambda: all(map(self.fate, names.split())))
        return [self.fate(name) for name in names.split()]

    @property
    def runs(self) -> list[str]:
        return (self.folder / "runs").read_text().split()

    @property
    def waiting(self) -> list[str]:
        return [invocation.id for invocation in self.consumer.waiting]


#: The fixture `start_worker`.
Start = Callable[..., Worker]
