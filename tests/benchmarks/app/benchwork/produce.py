"""A publisher as a process of its own: publishes tasks of one system and prints what that cost, as JSON.

After warming up, it prints "ready" and waits for a line, while the benchmark measures the broker.

python -m benchwork.produce MODULE TASK COUNT
"""

from __future__ import annotations

import argparse
import importlib
import json
import resource
import sys
import time
from typing import Any

from benchwork import turn


def main() -> None:
    """Publish the tasks that the command line specifies."""
    parser = argparse.ArgumentParser()
    parser.add_argument("module")
    parser.add_argument("task")
    parser.add_argument("count", type=int)
    parser.add_argument("--first", type=int, default=0, help="number of the first task")
    options = parser.parse_args()
    sender = importlib.import_module(options.module).Sender()
    numbers = range(options.first, options.first + options.count)
    try:
        found = _flat_out(sender, options, [(number,) for number in numbers])
        print(json.dumps(found), flush=True)  # noqa: T201 - the answer
        sys.stdin.readline()  # the benchmark measures the broker before the connection closes
    finally:
        sender.close()


def _flat_out(sender: Any, options: argparse.Namespace, arguments: list[tuple[int, ...]]) -> dict[str, float]:
    # The first ones connect, and import what is only imported when needed.
    warm = max(len(arguments) // 20, 1)
    sender.many(options.task, arguments[:warm])
    turn.wait()
    wall, processor = time.perf_counter(), _processor_seconds()
    sender.many(options.task, arguments[warm:])
    return {
        "count": len(arguments) - warm,
        "seconds": time.perf_counter() - wall,
        "cpu": _processor_seconds() - processor,
    }


def _processor_seconds() -> float:
    """Return user and system time of this process, with its threads, in seconds."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime


if __name__ == "__main__":
    main()
