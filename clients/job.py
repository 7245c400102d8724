#!/usr/bin/env python3
"""Run a task for the numbers 0 to N-1 as a named job, and print the results as JSON lines.

Kill the script at any time: the same command sends what is missing, and collects all results.

Examples:
  job.py primes --count 100000 > primes.jsonl
  job.py primes --count 200000 --restart
  job.py fibonacci --task tasks.compute.fibonacci --count 30
"""

from __future__ import annotations

import _venv  # noqa: F401  # isort: skip - switches to the checkout's .venv

import json
import sys

from rich.console import Console
from rich.progress import Progress, track

from clusterkit.runtime import InterruptedByUserError, TaskFailedError, client, script, submit_many


def main() -> None:
    """Submit or resume the job, and collect its results."""
    parser = script.argument_parser(__doc__)
    parser.add_argument("name", help="the job's name")
    parser.add_argument("--task", default="tasks.compute.is_prime", help="task that takes one number")
    parser.add_argument("--count", type=int, default=10_000, metavar="N", help="submit 0 to N-1")
    parser.add_argument("--restart", action="store_true", help="run all items again")
    options = parser.parse_args()
    app = client.connect(cluster=options.cluster)
    queue, items = client.queue_of(app, options.task), range(options.count)
    try:
        with Progress(console=Console(stderr=True), transient=True) as progress:
            bar = progress.add_task("sending", total=len(items))
            job = submit_many(
                options.task,
                items,
                job=options.name,
                restart=options.restart,
                queue=queue,
                on_progress=lambda confirmed, _: progress.update(bar, completed=confirmed),
            )
        print(f"sent {len(job) - job.resumed:,} of {len(job):,} tasks", file=sys.stderr)
        outcomes = dict(track(job.as_completed(), options.name, console=Console(stderr=True)))
    except KeyboardInterrupt:
        raise InterruptedByUserError(
            "interrupted; the tasks that were sent still run", next_step="run it again, without --restart"
        ) from None
    for index, outcome in sorted(outcomes.items()):
        if outcome.successful():
            print(json.dumps({"item": items[index], "result": outcome.result}, default=str))
    if errors := [outcome.result for outcome in outcomes.values() if not outcome.successful()]:
        raise TaskFailedError(
            f"{len(errors):,} of {len(job):,} tasks failed, such as: {errors[0]!r}",
            next_step=f"release a fix, run clusterkit failed retry --job {options.name}, and run this again",
        )


if __name__ == "__main__":
    script.run(main)
