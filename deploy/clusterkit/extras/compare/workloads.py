"""The workloads of the benchmark: built-in CPU-bound and I/O-bound functions, or a user's own function."""

import math
import time
from dataclasses import dataclass, replace
from typing import Any, Final, Literal

from clusterkit.extras.comparison import calls as comparison
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.util import json_arguments

type Limit = Literal["cpu", "io", "own"]

#: The first number that is tested for primality. From here on, the cost of a number barely grows.
PRIMES_START: Final = 1_000_000
#: The sizes of the CPU-bound workload: the seconds of one call and, without N, the fewest calls of a round.
CPU_SIZES: Final = frozendict({"short": (0.005, 60), "medium": (0.05, 12), "long": (0.5, 6)})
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
    processes_only: bool = False
    """Whether to skip the systems that cannot use a second core, unless the user has named them."""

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


def cpu_works(cores: int, count: int | None) -> list[Work]:
    """Return the CPU-bound workload in each of `CPU_SIZES`, scaled to the speed of this machine.

    A round has `count` calls, or else a number that divides evenly among `cores` processes.
    """
    sample = 20_000
    started = time.thread_time()  # CPU time, so that a busy machine gets the same work
    comparison.count_primes(PRIMES_START, PRIMES_START + sample)
    per_second = sample / (time.thread_time() - started)
    works = []
    for size, (seconds, fewest) in CPU_SIZES.items():
        span = int(round(per_second * seconds, -1))
        # The ranges overlap, so that all calls cost the same but their results differ.
        starts = [PRIMES_START + 100 * call for call in range(count or math.ceil(fewest / cores) * cores)]
        calls = tuple((start, start + span) for start in starts)
        what = f"count the primes among {span:,} numbers, about {1000 * seconds:.0f} ms each"
        function = f"{comparison.__name__}:count_primes"
        works.append(Work(f"primes-{size}", function, "cpu", what, calls, processes_only=size != "medium"))
    return works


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
    value = json_arguments.parse(text, examples)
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
