"""Run one benchmarked system in a process of its own, so that its CPU time and memory can be measured.

The first input line is the job as JSON: `{"variant": "threading", "function": "module:function", ...}`. Each
further line is a command, answered in JSON: `warm` warms up, `run` times the calls, `digests` hashes results.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from clusterkit.comparison import calls as comparison

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    Calls = Sequence[Sequence[Any]]
    #: Runs the calls and returns their results in order.
    Map = Callable[[Calls], list[Any]]


@contextlib.contextmanager
def plain(function: str, at_once: int, _: dict[str, Any]) -> Iterator[Map]:  # noqa: ARG001 - one at a time
    """Yield a map-like function that runs `function` ("module:name") on many inputs, one after another.

    This is the benchmark's baseline without concurrency, so `at_once` (the pool size) is ignored.
    """
    found = comparison.resolve(function)
    yield lambda calls: [found(*arguments) for arguments in calls]


@contextlib.contextmanager
def threading(function: str, at_once: int, _: dict[str, Any]) -> Iterator[Map]:
    """Yield a map-like function that runs `function` on many inputs in a pool of `at_once` threads."""
    from concurrent.futures import ThreadPoolExecutor  # noqa: PLC0415 - only what the variant needs

    with ThreadPoolExecutor(at_once) as pool:
        yield lambda calls: list(pool.map(comparison.invoke, [function] * len(calls), calls))


@contextlib.contextmanager
def multiprocessing(function: str, at_once: int, _: dict[str, Any]) -> Iterator[Map]:
    """Yield a map-like function that runs `function` on many inputs in a pool of `at_once` processes."""
    from concurrent.futures import ProcessPoolExecutor  # noqa: PLC0415

    with ProcessPoolExecutor(at_once) as pool:
        yield lambda calls: list(pool.map(comparison.invoke, [function] * len(calls), calls))


@contextlib.contextmanager
def ppft(function: str, at_once: int, _: dict[str, Any]) -> Iterator[Map]:
    """Yield a map-like function that runs `function` in `at_once` Parallel Python (ppft) workers."""
    import ppft as pp  # noqa: PLC0415

    server = pp.Server(ncpus=at_once, ppservers=())

    def submit_all(calls: Calls) -> list[Any]:
        jobs = [server.submit(_invoke, (function, list(arguments))) for arguments in calls]
        return [job() for job in jobs]

    try:
        yield submit_all
    finally:
        server.destroy()


def _invoke(function: str, arguments: list[object]) -> object:
    # Parallel Python sends only this source, so neither it nor its annotations may use module globals.
    from clusterkit.comparison import calls as comparison  # noqa: PLC0415

    return comparison.invoke(function, arguments)


@contextlib.contextmanager
def celery(function: str, at_once: int, options: dict[str, Any]) -> Iterator[Map]:  # noqa: ARG001
    """Yield a map-like function that runs `function` on many inputs as a Celery group and awaits results."""
    from celery import group  # noqa: PLC0415

    from clusterkit.runtime import client  # noqa: PLC0415

    app = client.connect(path=Path(options["client_file"]))

    def submit_all(calls: Calls) -> list[Any]:
        tasks = (
            app.signature(options["task"], (function, list(arguments)), queue=options["queue"])
            for arguments in calls
        )
        # No timeout: the parent process enforces one by killing this process.
        results: list[Any] = client.wait(group(tasks, app=app).apply_async())
        return results

    yield submit_all


_SYSTEMS: dict[str, Any] = {
    "plain": plain,
    "threading": threading,
    "multiprocessing": multiprocessing,
    "ppft": ppft,
}


def _queued() -> float:
    """Return the seconds that this thread has waited for a core (Linux, sched-stats.rst)."""
    try:
        return int(Path("/proc/thread-self/schedstat").read_text(encoding="ascii").split()[1]) / 1e9
    except (OSError, IndexError):
        return 0.0


def main() -> None:
    """Execute commands from standard input until it is closed."""
    # Keep the function's output out of the responses.
    output = os.fdopen(os.dup(1), "w", encoding="utf-8")
    os.dup2(2, 1)
    job = json.loads(sys.stdin.readline())
    comparison.add_paths(job["paths"])
    calls = job["calls"]
    results: list[Any] = []

    def respond(**values: Any) -> None:
        output.write(f"{json.dumps(values)}\n")
        output.flush()

    try:
        with _SYSTEMS.get(job["variant"], celery)(job["function"], job["at_once"], job) as do:
            for command in sys.stdin:
                started = time.perf_counter()
                match command.strip():
                    case "warm":
                        # One call per worker, so that all of them have started and imported the function.
                        do(calls[: max(job["at_once"], 1)])
                        respond(seconds=time.perf_counter() - started)
                    case "run":
                        queued = _queued()
                        results = do(calls)
                        respond(seconds=time.perf_counter() - started, queued=_queued() - queued)
                    case "digests":
                        respond(digests=[comparison.digest(result) for result in results])
    except Exception as error:  # noqa: BLE001 - reported as the failure of this variant
        respond(error=f"{type(error).__name__}: {error}")
    # Not sys.exit: AsyncResult.__del__ would print a traceback (see clusterkit.runtime.script.run).
    os._exit(0)


if __name__ == "__main__":
    main()
