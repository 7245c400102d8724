"""Times a map on `ClusterExecutor` or on Dask, and prints the result as JSON.

python -m benchwork.numeric cluster|dask PROCESSES COUNT LOOPS BYTES SHARED

BYTES is the size of each call's array, and SHARED that of one array for all calls. 0 means none.
"""

from __future__ import annotations

import functools
import json
import logging
import sys
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np

from benchwork import turn, work

if TYPE_CHECKING:
    from collections.abc import Iterator
    from concurrent.futures import Executor


def cluster(_: int) -> Executor:
    """Return an executor that calls on the cluster's worker nodes."""
    from benchwork.kit import app  # noqa: PLC0415 - only this variant needs it
    from clusterkit.runtime import ClusterExecutor  # noqa: PLC0415

    return ClusterExecutor(app=app)


@contextmanager
def dask(count: int) -> Iterator[Executor]:
    """Call in ``count`` worker processes of Dask's `distributed`, on loopback."""
    from distributed import Client  # noqa: PLC0415 - only this variant needs it

    options = {"host": "127.0.0.1", "dashboard_address": None, "silence_logs": logging.ERROR}
    with Client(n_workers=count, threads_per_worker=1, **options) as client:
        yield client.get_executor(pure=False)


def _map_with_table(executor: Any, loops: int, table: Any, items: list[Any]) -> list[Any]:
    if client := getattr(executor, "_client", None):
        scattered = client.scatter(table, broadcast=True)
        count = len(items)
        return client.gather(
            client.map(work.looked_up, [loops] * count, [scattered] * count, items, pure=False)
        )
    return list(executor.map(functools.partial(work.looked_up, loops, table), items))


def main() -> None:
    """Run the calls that the command line specifies."""
    name, *rest = sys.argv[1:]
    processes, count, loops, size, shared = map(int, rest)
    random = np.random.default_rng(0)
    items = [random.random(size // 8) if size else number for number in range(count)]
    function = functools.partial(work.spun, loops) if loops else work.following
    with {"cluster": cluster, "dask": dask}[name](processes) as executor:
        warm_up = items[: max(count // 20, 4 * processes)]
        if shared:  # with an array, because Dask's processes have imported NumPy already
            _map_with_table(executor, loops, np.zeros(1), warm_up)
        else:
            list(executor.map(function, warm_up))
        table = np.random.default_rng().random(shared // 8)  # unseeded, so that no host has it yet
        turn.wait()
        started = time.perf_counter()
        results = (
            _map_with_table(executor, loops, table, items) if shared else list(executor.map(function, items))
        )
        seconds = time.perf_counter() - started
        expected = [work.looked_up(0, table, item) for item in items] if shared else np.add(items, 1)
        right = np.array_equal(results, expected)
        print(json.dumps({"seconds": seconds, "right": right}), flush=True)  # noqa: T201
        sys.stdin.readline()  # the benchmark measures the processes before they exit


if __name__ == "__main__":
    main()
