"""Times a map on `ClusterExecutor` or on Dask, and prints the result as JSON.

python -m benchwork.numeric cluster|dask PROCESSES COUNT LOOPS BYTES     BYTES 0: numbers instead of arrays
"""

from __future__ import annotations

import json
import logging
import sys
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np

from benchwork import mapping, turn

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def dask(count: int) -> Iterator[mapping.Mapper]:
    """Call in ``count`` worker processes of Dask's `distributed`, on loopback."""
    from distributed import Client  # noqa: PLC0415 - only this variant needs it

    options = {"host": "127.0.0.1", "dashboard_address": None, "silence_logs": logging.ERROR}
    with Client(n_workers=count, threads_per_worker=1, **options) as client:
        executor = client.get_executor(pure=False)
        yield lambda loops, items, _: list(executor.map(mapping.function(loops), items))


def main() -> None:
    """Run the calls that the command line specifies."""
    name, *rest = sys.argv[1:]
    processes, count, loops, size = map(int, rest)
    random = np.random.default_rng(0)
    items = [random.random(size // 8) if size else number for number in range(count)]
    with {"cluster": mapping.cluster, "dask": dask}[name](processes) as mapper:
        mapper(loops, items[: max(count // 20, 4 * processes)], 0)
        turn.wait()
        started = time.perf_counter()
        results = mapper(loops, items, 0)
        seconds = time.perf_counter() - started
        right = np.array_equal(results, np.add(items, 1))
        print(json.dumps({"seconds": seconds, "right": right}), flush=True)  # noqa: T201
        sys.stdin.readline()  # the benchmark measures the processes before they exit


if __name__ == "__main__":
    main()
