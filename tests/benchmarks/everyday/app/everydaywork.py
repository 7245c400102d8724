"""The producer of the benchmark `everyday`: `python -m everydaywork WORK COUNT QUEUE`.

It warms up, prints "ready", and waits for a line. Then it does the work and prints its times. After another
line, it verifies every run and result, and exits with an error if one is missing or wrong.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
import uuid
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from celery import chain, chord, group, states
from everydayapp import RECORD, app, fail, increment, log, notify, query, retry_once, total

#: Seconds to wait for tasks or a result.
TIMEOUT: Final = 240
#: The tasks of a chain and of a small group, the countdown in seconds, and the paced tasks per second.
LINKS, MEMBERS, COUNTDOWN, RATE = 10, 100, 7, 50
#: The records in a large argument.
RECORDS: Final = 1_000


@dataclass
class Run:
    """One execution of a workload, and the runs and results that it must produce."""

    count: int
    #: The queue of the workloads with large arguments.
    queue: str = "default"
    #: The argument of each run that must take place.
    runs: list[int] = field(default_factory=list)
    #: The result that each task id must have, or only the class of its exception.
    results: dict[str, Any] = field(default_factory=dict)
    #: The seconds of each call, if the workload times its calls.
    calls: list[float] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._file = Path(os.environ["EVERYDAY_RUNS"])
        self._start = self._file.stat().st_size

    def send(self, task: Any, number: int, **options: Any) -> None:
        self.runs.append(number)
        self.results[task.apply_async((number,), **options).id] = number + 1

    def wait(self) -> None:
        """Wait until as many runs as expected have taken place."""
        deadline = time.monotonic() + TIMEOUT
        while (done := (self._file.stat().st_size - self._start) // RECORD) < len(self.runs):
            if time.monotonic() > deadline:
                sys.exit(f"only {done} of {len(self.runs)} runs took place")
            time.sleep(0.01)

    def verify(self) -> None:
        """Exit with an error unless each task has run as often as expected, and has the right result."""
        deadline = time.monotonic() + TIMEOUT
        for task_id, expected in self.results.items():
            while (found := app.backend.get_task_meta(task_id))["status"] not in states.READY_STATES:
                if time.monotonic() > deadline:
                    sys.exit(f"task {task_id} has no result")
                time.sleep(0.01)
            result = type(found["result"]) if isinstance(expected, type) else found["result"]
            require(f"the result of {task_id}", repr(result), repr(expected))
        with self._file.open("rb") as file:
            file.seek(self._start)
            require("the list of runs", sorted(map(int, file)), sorted(self.runs))


def require(what: str, found: Any, expected: Any) -> None:
    if found != expected:
        sys.exit(f"{what} is wrong: {str(found)[:300]}, expected {str(expected)[:300]}")


def loop(run: Run) -> None:
    for number in range(run.count):
        run.send(increment, number)


def timed_loop(run: Run) -> None:
    started = time.perf_counter()
    loop(run)
    run.calls.append(time.perf_counter() - started)


def paced(run: Run) -> None:
    started = time.monotonic()
    for number in range(run.count):
        time.sleep(max(started + number / RATE - time.monotonic(), 0))
        run.send(increment, number)


def round_trip(run: Run) -> None:
    run.runs += range(run.count)
    for number in range(run.count):
        started = time.perf_counter()
        result = increment.delay(number).get(timeout=TIMEOUT)
        run.calls.append(time.perf_counter() - started)
        require("a result", result, number + 1)


def one_group(run: Run) -> None:
    run.runs += range(run.count)
    results = group(increment.s(number) for number in range(run.count)).delay().get(timeout=TIMEOUT)
    require("the group's result", results, list(range(1, run.count + 1)))


def small_groups(run: Run) -> None:
    """Time only ``delay()``. Each group starts on idle workers, as that of a web request would."""
    for first in range(0, run.count, MEMBERS):
        numbers = range(first, first + MEMBERS)
        started = time.perf_counter()
        sent = group([increment.s(number) for number in numbers]).delay()
        run.calls.append(time.perf_counter() - started)
        run.runs += numbers
        run.results |= {member.id: number + 1 for member, number in zip(sent.results, numbers, strict=True)}
        del sent
        run.wait()
        time.sleep(0.05)  # for the last results and events


def one_chord(run: Run) -> None:
    run.runs += range(-1, run.count)
    result = chord([increment.s(number) for number in range(run.count)])(total.s()).get(timeout=TIMEOUT)
    require("the chord's result", result, [run.count, sum(n * (n + 1) for n in range(run.count))])


def chains(run: Run) -> None:
    for first in range(0, run.count, LINKS):
        run.runs += range(first, first + LINKS)
        sent = chain(increment.s(first), *(increment.s() for _ in range(LINKS - 1))).delay()
        run.results[sent.id] = first + LINKS


def countdown(run: Run) -> None:
    """Time only the sending, because the rest is mostly the countdown itself."""
    started = time.perf_counter()
    for number in range(run.count):
        run.send(increment, number, countdown=COUNTDOWN)
    run.calls.append(time.perf_counter() - started)


def retries(run: Run) -> None:
    run.runs += range(run.count)
    for number in range(run.count):
        run.send(retry_once, number)


def failures(run: Run) -> None:
    run.runs += range(run.count)
    run.results |= {fail.delay(number).id: ValueError(number) for number in range(run.count)}


def logs(run: Run) -> None:
    for number in range(run.count):
        run.send(log, number)


def django(run: Run) -> None:
    for number in range(run.count):
        run.send(query, number)


def _notify(run: Run, records: list[dict[str, Any]], ending: str = "") -> None:
    run.runs += range(run.count)
    for number in range(run.count):
        sent = notify.apply_async((number, records, ending), queue=run.queue)
        run.results[sent.id] = ValueError if ending == "error" else number + RECORDS


def dicts(run: Run) -> None:
    """Send about 100 kB with each task."""
    records = [
        {"id": n, "name": f"customer {n}", "email": f"user{n}@example.org", "amount": n * 1.5, "active": True}
        for n in range(RECORDS)
    ]
    _notify(run, records)


def tokens(run: Run, ending: str = "") -> None:
    _notify(run, [{"id": number, "device_token": uuid.uuid4().hex} for number in range(RECORDS)], ending)


def token_errors(run: Run) -> None:
    tokens(run, "error")


def token_logs(run: Run) -> None:
    tokens(run, "logs")


def main(name: str, count: int, queue: str) -> None:
    if "CLUSTERKIT_CONFIG" in os.environ:
        from clusterkit.runtime import configure  # noqa: PLC0415 - stock Celery's producer must not import it

        configure(app)
    work: Callable[[Run], None] = globals()[name]
    is_large = work in {dicts, tokens, token_errors, token_logs}
    warm_up = Run(4 if is_large else 20, queue)
    (work if is_large or work is django else one_group)(warm_up)
    warm_up.verify()
    run = Run(count, queue)
    print("ready", flush=True)  # noqa: T201
    sys.stdin.readline()
    started = time.perf_counter()
    work(run)
    run.wait()
    seconds = time.perf_counter() - started
    print(json.dumps({"seconds": seconds, "call": statistics.median(run.calls or [0])}), flush=True)  # noqa: T201
    sys.stdin.readline()
    run.verify()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), sys.argv[3])
