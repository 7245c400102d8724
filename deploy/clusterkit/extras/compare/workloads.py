"""The workloads of the benchmark: built-in CPU-bound and I/O-bound functions, or a user's own function."""

from __future__ import annotations

import json
import math
import time
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from clusterkit.extras.comparison import calls as comparison
from clusterkit.runtime.errors import BadInputError

Limit = Literal["cpu", "io", "own"]

#: The count of numbers that one call tests for primality, and the first number.
PRIMES_SPAN, PRIMES_START = 7_000, 100_000
ROW_ITERATIONS: Final = 1_000
#: Without N, the plain loop's target seconds for a CPU-bound workload, and the bounds of its number of calls.
CPU_SECONDS: Final = 0.2
CPU_CALLS: Final = (12, 64)
#: Without N, the pages of the test site, and the most calls that a system makes to it.
PAGES, CRAWL_CALLS = 6, 60
#: The latency of the test site in seconds.
PAGE_DELAY: Final = 0.03
#: Without N, the plain loop's target seconds for a custom workload, and the bounds of its number of calls.
OWN_SECONDS: Final = 1.5
OWN_CALLS: Final = (4, 200)


@dataclass(frozen=True)
class Work:
    """A workload: `function` (`module:function`), called with each tuple of arguments in `calls`."""

    name: str
    function: str
    limit: Limit
    """What limits the workload: CPU, I/O, or unknown for a custom function."""
    what: str
    """A short description of one call."""
    calls: tuple[tuple[Any, ...], ...]
    most_calls: int = 0
    """If set, a system repeats `calls` once for each of its concurrent calls, up to this total."""

    def calls_for(self, at_once: int) -> tuple[tuple[Any, ...], ...]:
        """Return the calls of one round for a system that runs `at_once` calls concurrently."""
        if not self.most_calls:
            return self.calls
        return self.filled(min(len(self.calls) * at_once, self.most_calls)).calls

    def filled(self, count: int) -> Work:
        """Return a copy of the workload with exactly `count` calls, repeating its calls as needed."""
        calls = tuple(self.calls[number % len(self.calls)] for number in range(count))
        return replace(self, calls=calls)


def own_count(seconds: float) -> int:
    """Return how many calls of a user's function to benchmark, given that one call takes `seconds`."""
    least, most = OWN_CALLS
    return min(max(round(OWN_SECONDS / max(seconds, 1e-6)), least), most)


def cpu_count(seconds: float, cores: int) -> int:
    """Return how many calls of `seconds` each fill a round, and divide evenly among `cores` processes."""
    least, most = CPU_CALLS
    count = max(round(CPU_SECONDS / max(seconds, 1e-6)), least, 2 * cores)
    return min(math.ceil(count / cores) * cores, most)


def sized_cpu_works(cores: int) -> list[Work]:
    """Return the CPU-bound workloads, each with a number of calls that suits this machine."""
    works = []
    for number, sample in enumerate(cpu_works(CPU_CALLS[0])):
        started = time.thread_time()  # CPU time, so that a busy machine gets the same work
        for arguments in sample.calls:
            comparison.invoke(sample.function, arguments)
        seconds = (time.thread_time() - started) / len(sample.calls)
        works.append(cpu_works(cpu_count(seconds, cores))[number])
    return works


def cpu_works(count: int) -> list[Work]:
    """Return the CPU-bound workloads, with `count` calls each."""
    name = f"{comparison.__name__}:"
    starts = (PRIMES_START + PRIMES_SPAN * number for number in range(count))
    return [
        Work(
            "primes",
            f"{name}count_primes",
            "cpu",
            f"count the primes among {PRIMES_SPAN:,} numbers from {PRIMES_START:,} on",
            tuple((start, start + PRIMES_SPAN) for start in starts),
        ),
        Work(
            "mandelbrot",
            f"{name}mandelbrot_row",
            "cpu",
            f"a row of {comparison.ROW_PIXELS} points of the Mandelbrot set, {ROW_ITERATIONS} iterations",
            tuple((row, count, ROW_ITERATIONS) for row in range(count)),
        ),
    ]


def crawl(site: str, count: int | None) -> Work:
    """Return the workload that fetches `count` pages from the URL `site`.

    Without `count`, a system with more concurrency makes more calls, so that all rounds are about as long.
    """
    return Work(
        "crawl",
        f"{comparison.__name__}:read_page",
        "io",
        f"read a page of a site on loopback that answers after {PAGE_DELAY * 1000:.0f} ms",
        tuple((f"{site}/{page}",) for page in range(count or PAGES)),
        0 if count else CRAWL_CALLS,
    )


def own(function: str, arguments: str, count: int | None) -> Work:
    """Return a benchmark workload for the user's own `function`, which is given as `module:function`.

    `arguments` is a JSON list: `[1, 2]` is one call with two arguments, and `[[1], [2]]` is two calls. If
    `count` is given, the calls are repeated or cut off to make exactly that many.

    Raises:
        BadInputError: The function cannot be imported, or `arguments` is not a JSON list.
    """
    _check_importable(function)
    calls = read_calls(arguments)
    work = Work(function.rpartition(":")[2], function, "own", f"your function {function}", calls)
    return work.filled(count) if count else work


def read_calls(text: str) -> tuple[tuple[Any, ...], ...]:
    """Parse JSON into one argument tuple per call: `[1, 2]` is one call, and `[[1], [2]]` is two calls."""
    examples = "use --args '[30]' for the same arguments in each call, or --args '[[30], [31]]' for two calls"
    try:
        value = json.loads(text)
    except ValueError as error:
        raise BadInputError(f"ARGS is not JSON: {error}", next_step=examples) from error
    if not isinstance(value, list):
        raise BadInputError(f"ARGS is not a list: {text}", next_step=examples)
    several = bool(value) and all(isinstance(arguments, list) for arguments in value)
    return tuple(map(tuple, value)) if several else (tuple(value),)


def _check_importable(function: str) -> None:
    if (
        not all(part.isidentifier() for part in function.replace(":", ".", 1).split("."))
        or ":" not in function
    ):
        raise BadInputError(
            f"{function!r} is not of the form module:function",
            next_step="for example mypackage.work:resize",
        )
    try:
        comparison.resolve(function)
    except Exception as error:
        raise BadInputError(
            f"cannot import the function {function}: {type(error).__name__}: {error}",
            next_step="the function must be importable from the current directory, or from PYTHONPATH",
        ) from error
