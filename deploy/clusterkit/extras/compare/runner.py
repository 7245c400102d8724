"""Run one benchmarked system in a process of its own, so that its CPU time and memory can be measured.

The first input line is the job as JSON: `{"variant": "threading", "at_once": 10, ...}`. Each further line is
a command, answered in JSON: `warm [FUNCTION, CALLS]` selects a workload and warms up, `run` times its calls,
and `digests` hashes their results.
"""

import contextlib
import json
import os
import sys
import time
from pathlib import Path
from typing import Any
lazy from collections.abc import Callable, Iterator, Sequence
lazy from concurrent import futures

lazy import ppft as pp
lazy from celery import group

from clusterkit.extras.comparison import calls as comparison
lazy from clusterkit.runtime import client

type Calls = Sequence[Sequence[Any]]
#: Calls a function (`module:function`) with each list of arguments, and returns the results in order.
type Map = Callable[[str, Calls], list[Any]]


@contextlib.contextmanager
def plain(_job: dict[str, Any]) -> Iterator[Map]:
    """Yield a function that makes the job's calls one after another: the benchmark's baseline."""
    yield lambda function, calls: [comparison.invoke(function, arguments) for arguments in calls]


@contextlib.contextmanager
def executor(job: dict[str, Any]) -> Iterator[Map]:
    """Yield a function that makes the job's calls in a pool of threads or processes."""
    create = futures.ThreadPoolExecutor if job["variant"] == "threading" else futures.ProcessPoolExecutor
    with create(job["at_once"]) as pool:
        yield lambda function, calls: list(pool.map(comparison.invoke, [function] * len(calls), calls))


@contextlib.contextmanager
def ppft(job: dict[str, Any]) -> Iterator[Map]:
    """Yield a function that makes the job's calls in Parallel Python (ppft) workers."""
    server = pp.Server(ncpus=job["at_once"], ppservers=())

    def submit_all(function: str, calls: Calls) -> list[Any]:
        pending = [server.submit(_invoke, (function, list(arguments))) for arguments in calls]
        return [wait() for wait in pending]

    try:
        yield submit_all
    finally:
        server.destroy()


def _invoke(function: str, arguments: list[object]) -> object:
    # Parallel Python sends only this source, so neither it nor its annotations may use module globals.
    from clusterkit.extras.comparison import calls as comparison  # noqa: PLC0415

    return comparison.invoke(function, arguments)


@contextlib.contextmanager
def celery(job: dict[str, Any]) -> Iterator[Map]:
    """Yield a function that sends the job's calls as a Celery group and waits for the results."""
    app = client.connect(path=Path(job["client_file"]))

    def submit_all(function: str, calls: Calls) -> list[Any]:
        tasks = (
            app.signature(job["task"], (function, list(arguments)), queue=job["variant"])
            for arguments in calls
        )
        # No timeout: the parent process enforces one by killing this process.
        results: list[Any] = client.wait(group(tasks, app=app).apply_async())
        return results

    yield submit_all


_SYSTEMS = {"plain": plain, "threading": executor, "multiprocessing": executor, "ppft": ppft}


def _queued() -> float:
    """Return the seconds that this thread has waited for a core (Linux, sched-stats.rst)."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_text(encoding="ascii").split()[1]) / 1e9
    except OSError, IndexError:
        return 0.0


def main() -> None:
    """Execute commands from standard input until it is closed."""
    # Keep the function's output out of the responses.
    output = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)
    job = json.loads(sys.stdin.readline())
    comparison.add_paths(job["paths"])
    function = ""
    calls: Calls = []
    results: list[Any] = []

    def respond(**values: Any) -> None:
        output.write(f"{json.dumps(values)}\n")
        output.flush()

    try:
        with _SYSTEMS.get(job["variant"], celery)(job) as do:
            for line in sys.stdin:
                command, _, workload = line.strip().partition(" ")
                started = time.perf_counter()
                match command:
                    case "warm":
                        function, calls = json.loads(workload)
                        # One call per worker, so that all of them have started and imported the function.
                        do(function, calls[: max(job["at_once"], 1)])
                        respond()
                    case "run":
                        queued = _queued()
                        results = do(function, calls)
                        respond(seconds=time.perf_counter() - started, queued=_queued() - queued)
                    case "digests":
                        respond(digests=[comparison.digest(result) for result in results])
    except Exception as error:  # noqa: BLE001 - reported as the failure of this variant
        respond(error=f"{type(error).__name__}: {error}")
    # Not sys.exit: AsyncResult.__del__ would print a traceback (see clusterkit.runtime.script.run).
    os._exit(0)


if __name__ == "__main__":
    main()
