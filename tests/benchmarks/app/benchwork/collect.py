"""Collects the results of a job, and prints what that cost, as JSON. Its first run sends the tasks.

python -m benchwork.collect as_completed|join_native JOB COUNT
"""

from __future__ import annotations

import json
import sys
import time

from celery.result import ResultSet

from benchwork import kit, turn
from clusterkit.runtime import submit_many


def main() -> None:
    """Collect the job that the command line names."""
    way, name, count = sys.argv[1:]
    numbers = range(int(count))
    submission = submit_many(kit.stored, numbers, job=name)
    turn.wait()
    wall, processor = time.perf_counter(), time.process_time()
    if way == "as_completed":
        by_index = {index: outcome.result for index, outcome in submission.as_completed()}
        values = [by_index[number] for number in numbers]
    else:
        results = ResultSet(list(submission), app=kit.app)
        values = results.join_native(propagate=False)
    seconds, cpu = time.perf_counter() - wall, time.process_time() - processor
    print(json.dumps({"seconds": seconds, "cpu": cpu, "right": values == list(numbers)}), flush=True)  # noqa: T201
    sys.stdin.readline()  # the benchmark measures the store before the connection closes


if __name__ == "__main__":
    main()
