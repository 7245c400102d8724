"""The producer of the benchmark `everyday`: `python -m everydaywork WORK COUNT SIZE QUEUE INTERFACE`.

It warms up, prints "ready", and waits for a line. Then it does the work and prints its times. After another
line, it verifies every run and result, and exits with an error if one is missing or wrong.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import statistics
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import everydayapp as tasks
from celery import chain, chord, group, states
from everydayapp import RECORD, app, fail, increment, notify, query, retry_once, total

#: Seconds to wait for tasks or a result.
TIMEOUT: Final = 240
#: The tasks of a small group, and the paced tasks per second.
MEMBERS, RATE = 100, 50
#: The records in a large argument.
RECORDS: Final = 1_000
IS_STOCK: Final = "EVERYDAY_VALKEY" in os.environ
_TASK_ID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


@dataclass
class Run:
    """One execution of a workload, and the runs and results that it must produce."""

    count: int
    size: int = 0
    queue: str = "default"
    interface: str = ""
    #: The argument of each run that must take place.
    runs: list[int] = field(default_factory=list)
    #: The result that each task id must have, or only the class of its exception.
    results: dict[str, Any] = field(default_factory=dict)
    #: The seconds of each call, if the workload times its calls.
    calls: list[float] = field(default_factory=list)

    def __post_init__(self) -> None:
        self._file = Path(os.environ["EVERYDAY_RUNS"])
        self._start = self._file.stat().st_size
        self.options: dict[str, Any] = {} if self.queue == "default" else {"queue": self.queue}

    def signature(self, task: Any, *args: Any) -> Any:
        return task.signature(args, **self.options)

    def send(self, task: Any, number: int) -> None:
        self.runs.append(number)
        self.results[task.apply_async((number,), **self.options).id] = number + 1

    def send_all(
        self,
        task: Any,
        *more: Any,
        expected: Callable[[int], Any] = lambda number: number + 1,
        **options: Any,
    ) -> list[str]:
        """Send ``task(number, *more)`` for each number through the interface, and return the task ids."""
        numbers = range(self.count)
        self.runs += numbers
        calls = [(number, *more) for number in numbers]
        if self.interface == "executor" and not IS_STOCK:
            from clusterkit.runtime.executor import ClusterExecutor  # noqa: PLC0415 - not on stock Celery

            with ClusterExecutor(app=app, queue=self.queue) as executor:
                values = list(executor.map(tasks.call, [task.name] * self.count, calls, timeout=TIMEOUT))
            require("the executor's results", values, [*map(expected, numbers)])
            return []
        ids = self._send(task, calls, self.options | options)
        self.results |= zip(ids, map(expected, numbers), strict=True)
        return ids

    def _send(self, task: Any, calls: Sequence[tuple[Any, ...]], options: dict[str, Any]) -> list[str]:
        if self.interface == "command":
            return [_run_command(task.name, json.dumps(args), options) for args in calls]
        if self.interface not in {"bulk", "executor"}:
            return [task.apply_async(args, **options).id for args in calls]
        if IS_STOCK:
            sent = group([task.signature(args, **options) for args in calls]).delay()
            return [member.id for member in sent.results]
        from clusterkit.runtime.bulk import submit_many  # noqa: PLC0415 - not on stock Celery

        return [*map(submit_many(task, calls, **options).id, range(len(calls)))]

    def wait(self) -> None:
        """Wait until as many runs as expected have taken place."""
        deadline = time.monotonic() + TIMEOUT
        while (done := (self._file.stat().st_size - self._start) // RECORD) < len(self.runs):
            if time.monotonic() > deadline:
                sys.exit(f"only {done} of {len(self.runs)} runs took place")
            time.sleep(0.01)

    def read_results(self) -> None:
        """Wait for the results, and exit with an error if one is wrong."""
        deadline = time.monotonic() + TIMEOUT
        for task_id, expected in self.results.items():
            while (found := app.backend.get_task_meta(task_id))["status"] not in states.READY_STATES:
                if time.monotonic() > deadline:
                    sys.exit(f"task {task_id} has no result")
                time.sleep(0.01)
            result = type(found["result"]) if isinstance(expected, type) else found["result"]
            require(f"the result of {task_id}", repr(result), repr(expected))

    def verify(self) -> None:
        """Exit with an error unless each task has run as often as expected, and has the right result."""
        self.read_results()
        with self._file.open("rb") as file:
            file.seek(self._start)
            require("the list of runs", sorted(map(int, file)), sorted(self.runs))


def _run_command(name: str, args: str, options: dict[str, Any]) -> str:
    words = [name, "--args", args] if IS_STOCK else [name, args]
    words += [f"--{option}={value}" for option, value in options.items()]
    command = [*shlex.split(os.environ["EVERYDAY_COMMAND"]), *words]
    return str(
        _TASK_ID.findall(subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout)[0]
    )


def require(what: str, found: Any, expected: Any) -> None:
    if found != expected:
        sys.exit(f"{what} is wrong: {str(found)[:300]}, expected {str(expected)[:300]}")


def loop(run: Run) -> None:
    run.send_all(increment)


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
        result = increment.apply_async((number,), **run.options).get(timeout=TIMEOUT)
        run.calls.append(time.perf_counter() - started)
        require("a result", result, number + 1)


def one_group(run: Run, task: Any = increment) -> None:
    run.runs += range(run.count)
    values = group(run.signature(task, number) for number in range(run.count)).delay().get(timeout=TIMEOUT)
    require("the group's result", values, list(range(1, run.count + 1)))


def small_groups(run: Run) -> None:
    """Time only ``delay()``. Each group starts on idle workers, as that of a web request would."""
    for first in range(0, run.count, MEMBERS):
        numbers = range(first, first + MEMBERS)
        started = time.perf_counter()
        sent = group([run.signature(increment, number) for number in numbers]).delay()
        run.calls.append(time.perf_counter() - started)
        run.runs += numbers
        run.results |= {member.id: number + 1 for member, number in zip(sent.results, numbers, strict=True)}
        del sent
        run.wait()
        time.sleep(0.05)  # for the last results and events


def one_chord(run: Run, task: Any = increment) -> None:
    run.runs += range(-1, run.count)
    header = [run.signature(task, number) for number in range(run.count)]
    result = chord(header)(run.signature(total)).get(timeout=TIMEOUT)
    require("the chord's result", result, [run.count, sum(n * (n + 1) for n in range(run.count))])


def chains(run: Run, task: Any = increment) -> None:
    for first in range(0, run.count, run.size):
        run.runs += range(first, first + run.size)
        sent = chain(run.signature(task, first), *(run.signature(task) for _ in range(run.size - 1))).delay()
        run.results[sent.id] = first + run.size


def nap_group(run: Run) -> None:
    one_group(run, tasks.nap)


def nap_chord(run: Run) -> None:
    one_chord(run, tasks.nap)


def nap_chains(run: Run) -> None:
    """Also read the results, because a slow disk delays them."""
    chains(run, tasks.nap)
    run.wait()
    run.read_results()


def waits(run: Run) -> None:
    run.send_all(increment, countdown=run.size)


def countdown(run: Run) -> None:
    """Time only the sending, because the rest is mostly the countdown itself."""
    started = time.perf_counter()
    waits(run)
    run.calls.append(time.perf_counter() - started)


def retries(run: Run) -> None:
    run.runs += range(run.count)
    run.send_all(retry_once)


def failures(run: Run) -> None:
    run.send_all(fail, expected=ValueError)


def logs(run: Run) -> None:
    run.send_all(tasks.log, run.size)


def arguments(run: Run) -> None:
    rows = tasks.rows_of(run.size)
    run.send_all(tasks.count_rows, rows, expected=lambda number: number + len(rows))


def results(run: Run) -> None:
    for task_id in run.send_all(tasks.list_rows, run.size, expected=lambda n: [n, tasks.rows_of(run.size)]):
        require("a result", app.AsyncResult(task_id).get(timeout=TIMEOUT), run.results.pop(task_id))


def coroutines(run: Run) -> None:
    run.send_all(tasks.run_coroutine if IS_STOCK else tasks.coroutine)


def keys(run: Run) -> None:
    """Send the tasks of 20 tenants."""
    run.runs += range(run.count)
    for number in range(run.count):
        run.results[tasks.limited.apply_async((number, number % 20), **run.options).id] = number + 1


def django(run: Run) -> None:
    for number in range(run.count):
        run.send(query, number)


def _notify(run: Run, records: list[dict[str, Any]], ending: str = "") -> None:
    run.runs += range(run.count)
    for number in range(run.count):
        sent = notify.apply_async((number, records, ending), **run.options)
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


def main(name: str, count: int, size: int, queue: str, interface: str) -> None:
    if "CLUSTERKIT_CONFIG" in os.environ:
        from clusterkit.runtime import configure  # noqa: PLC0415 - stock Celery's producer must not import it

        configure(app)
    work: Callable[[Run], None] = globals()[name]
    is_large = work in {dicts, tokens, token_errors, token_logs}
    warm_up = Run(4 if is_large else 20, min(size, 100), queue, "" if interface == "command" else interface)
    (work if is_large or work in {django, loop, arguments, results, coroutines} else one_group)(warm_up)
    warm_up.verify()
    if work in {arguments, results}:
        tasks.rows_of(size)  # building the value is not part of the work
    run = Run(count, size, queue, interface)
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
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), *sys.argv[4:6])
