"""The producer process of a drill: publish numbered tasks at a steady rate.

python -m clusterkit.extras.drills.load OPTIONS-AS-JSON
"""

import contextlib
import json
import os
import sys
import threading
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Callable, Iterator

from celery import Celery

from clusterkit.extras.drills.publish_log import SPECIAL, PublishLog, task_id
from clusterkit.ops.inventory import loader
from clusterkit.ops.remote import reachability
from clusterkit.runtime import client, configure
from clusterkit.runtime.contract.headers import NEVER_DEFERRED
from clusterkit.runtime.core.builtin.drill import DRILL, Kind
from clusterkit.runtime.core.publish.frames import Maker
from clusterkit.runtime.core.publish.pipeline import WINDOW, Message, Pipeline
from clusterkit.runtime.errors import RefusedError

#: Maximum publishes per thread and second: one takes a few milliseconds, up to 50 on a busy machine.
_PER_THREAD: Final = 10
_THREADS: Final = (4, 32)
#: Task run times in milliseconds. Without some long tasks, a fault would rarely hit a running one.
SHORT: Final = 10
LONG: Final = 1_000
#: Long tasks per second of load.
_LONG_A_SECOND: Final = 3


@dataclass(frozen=True)
class Options:
    """The producer's options. ``rate`` is in tasks per second, and task numbers start at ``first``."""

    drill: str
    client_file: str
    log: str
    queues: tuple[str, ...]
    tasks: int
    rate: float
    first: int = 0
    bulk: bool = False
    """Whether to publish without waiting for each publisher confirm."""
    inventory: str = ""
    root: str = ""
    """The inventory and the project of a cluster on hosts, which may be reachable only through SSH."""

    def to_json(self) -> str:
        """Serialize the options as a command-line argument."""
        return json.dumps(asdict(self))

    @classmethod
    def of(cls, text: str) -> Options:
        """Build an `Options` object from the JSON ``text`` that `to_json` produced."""
        values: dict[str, Any] = json.loads(text)
        return cls(**{**values, "queues": tuple(values["queues"])})


def milliseconds(options: Options, number: int) -> int:
    """Return the sleep time of task ``number``: 10 ms for most tasks, 1000 ms for a few tasks per second."""
    if number >= SPECIAL:
        return SHORT
    every = max(round(options.rate / _LONG_A_SECOND), 1)
    while len(options.queues) > 1 and not every % len(options.queues):
        every += 1
    return SHORT if number % every else LONG


def seconds(options: Options, number: int) -> float:
    """Return how many seconds task ``number`` sleeps; 0 for a task that injects a fault, such as poison."""
    return milliseconds(options, number) / 1_000 if number < SPECIAL else 0.0


def connected(options: Options, connections: int) -> Celery:
    """Return an app with the producer's credentials and at most ``connections`` broker connections."""
    app = configure(Celery("drill", set_as_current=False))
    app.conf.broker_pool_limit = connections
    return client.connect(app, path=Path(options.client_file), timeout=30)


class Sender:
    """Publishes a drill's tasks one at a time, and logs the outcome of each publish."""

    def __init__(self, options: Options, log: PublishLog, connections: int) -> None:
        self._options = options
        self._log = log
        self._app = connected(options, connections)

    def send(self, number: int, queue: str, kind: Kind = "ok", name: str = DRILL, **options: Any) -> None:
        """Publish the test task ``number`` to ``queue``. A failed publish is logged, not raised."""
        with self._logged(queue, number):
            self._app.send_task(name, **self._call(number, queue, kind), **options)

    def use_id(self, number: int, queue: str) -> str:
        """Publish a dummy task with the same task id as task ``number``, and return that id.

        The caller sends task ``number`` afterwards, to test that a task with an already used id still runs.

        Raises:
            PublishTimeoutError: the broker did not confirm the message.
        """
        call = self._call(number, queue)
        call["args"] = [f"{self._options.drill}-earlier", 0, 0]
        self._app.send_task(DRILL, **call)
        return str(call["task_id"])

    def send_with_callback(self, number: int, queue: str, name: str) -> None:
        """Publish task ``number`` with task ``number + 1`` as its error callback."""
        callback = self._app.signature(DRILL, immutable=True, **self._call(number + 1, queue))
        with self._logged(queue, number, number + 1):
            self._app.send_task(name, **self._call(number, queue), link_error=callback)

    def publish(self, number: int, queue: str, body: bytes, headers: dict[str, Any]) -> None:
        """Publish ``body`` as a persistent AMQP message that is labeled as JSON, without validating it."""
        properties = {"content_type": "application/json", "content_encoding": "utf-8", "delivery_mode": 2}
        with self._logged(queue, number), self._app.producer_pool.acquire(block=True) as producer:
            producer.publish(
                body, exchange="celery", routing_key=queue, mandatory=True, headers=headers, **properties
            )

    def revoked(self, number: int) -> None:
        """Log that task ``number`` was revoked, so that the drill fails if the task runs anyway."""
        self._log.revoked(number)

    def _call(self, number: int, queue: str, kind: Kind = "ok") -> dict[str, Any]:
        options = self._options
        return {
            "args": [options.drill, number, milliseconds(options, number), kind],
            "task_id": task_id(options.drill, number),
            "queue": queue,
            "headers": NEVER_DEFERRED,  # a drill expects an unknown task to be dead-lettered at once
        }

    @contextlib.contextmanager
    def _logged(self, queue: str, *numbers: int) -> Iterator[None]:
        for number in numbers:
            self._log.intent(number, queue)
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the drill records every publish error
            for number in numbers:
                self._log.refused(number, error)
        else:
            for number in numbers:
                self._log.confirmed(number)


class Pipelined:
    """Publishes a drill's tasks without waiting for each publisher confirm, and logs confirms and errors."""

    def __init__(self, options: Options, log: PublishLog) -> None:
        self._options = options
        self._log = log
        self._app = connected(options, 1)
        self._makers = {queue: Maker(self._app, DRILL, {"queue": queue}) for queue in options.queues}
        self._pipeline = self._opened()

    def _opened(self) -> Pipeline:
        deadline = self._app.conf.clusterkit_publish_deadline
        return Pipeline(self._app, self, window=WINDOW, timeout=deadline)

    def send(self, number: int, queue: str) -> None:
        """Publish task ``number`` to ``queue`` without waiting for the broker's confirm."""
        arguments = [self._options.drill, number, milliseconds(self._options, number), "ok"]
        message = self._makers[queue].message(number, task_id(self._options.drill, number), arguments, {})
        self._log.intent(number, queue)
        self._try(self._pipeline.send, message)

    def poll(self) -> None:
        """Process the confirms that have arrived."""
        self._try(self._pipeline.poll)

    def finish(self) -> None:
        """Wait until the broker has confirmed or rejected every message."""
        self._try(self._pipeline.finish)

    def _try(self, action: Callable[..., None], *args: Any) -> None:
        try:
            action(*args)
        except Exception as error:  # noqa: BLE001 - the drill records every publish error
            for message in self._pipeline.unconfirmed:
                self._log.refused(message.number, error)
            self._pipeline.close()
            self._pipeline = self._opened()

    def confirmed(self, message: Message) -> None:
        """Log the broker's confirm of ``message``."""
        self._log.confirmed(message.number)

    def refused(self, message: Message, reason: str) -> None:
        """Log the broker's rejection of ``message``."""
        self._log.refused(message.number, RefusedError(reason))


class Load:
    """Publishes numbered tasks from several threads at a fixed rate, without catching up after an outage."""

    def __init__(self, options: Options, sender: Sender | Pipelined, threads: int) -> None:
        self._options = options
        self._sender = sender
        self._count = threads
        self._lock = threading.Lock()
        self._next = options.first
        self._due = time.monotonic()
        self._may_end = threading.Event()
        self._stop = threading.Event()

    def run(self) -> None:
        """Publish tasks until the parent process stops the load through this process's standard input.

        If the parent writes the line `end`, stop once at least `options.tasks` tasks have been sent. If the
        parent closes the input instead, stop at once.
        """
        threading.Thread(target=self._listen, daemon=True).start()
        threads = [threading.Thread(target=self._work, daemon=True) for _ in range(self._count)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def _listen(self) -> None:
        if sys.stdin.readline().strip() == "end":
            self._may_end.set()
        else:
            self._stop.set()

    def _take(self) -> int | None:
        with self._lock:
            done = self._next - self._options.first >= self._options.tasks and self._may_end.is_set()
            if done or self._stop.is_set() or self._next >= SPECIAL:
                return None
            number = self._next
            self._next += 1
            self._due = max(self._due + 1 / self._options.rate, time.monotonic())
            wait = self._due - time.monotonic()
        return None if self._stop.wait(max(wait, 0)) else number

    def _work(self) -> None:
        queues = self._options.queues
        while (number := self._take()) is not None:
            self._sender.send(number, queues[number % len(queues)])


class BulkLoad(Load):
    """Publishes a drill's tasks from a single thread, without waiting for each publisher confirm."""

    def __init__(self, options: Options, sender: Pipelined) -> None:
        super().__init__(options, sender, threads=1)
        self._pipelined = sender

    def _work(self) -> None:
        super()._work()
        self._pipelined.finish()

    def _take(self) -> int | None:
        self._pipelined.poll()
        return super()._take()


def main() -> None:
    """Publish a drill's tasks, using the JSON options in the first command-line argument."""
    options = Options.of(sys.argv[1])
    if options.inventory:
        reachability.check(loader.load(options.inventory, Path(options.root)))
    low, high = _THREADS
    threads = min(max(round(options.rate / _PER_THREAD), low), high)
    with PublishLog(Path(options.log)) as log:
        if options.bulk:
            BulkLoad(options, Pipelined(options, log)).run()
        else:
            Load(options, Sender(options, log, threads), threads).run()
    sys.stdout.flush()
    os._exit(0)  # a normal exit prints tracebacks from the finalizers of pending results


if __name__ == "__main__":
    main()
