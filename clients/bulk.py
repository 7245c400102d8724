#!/usr/bin/env python3
"""Submit --count tasks with publisher confirms, and print how many were submitted per second.

Examples:
  bulk.py --count 100000
  bulk.py tasks.compute.is_prime --count 1000000 --window 3000
  bulk.py --count 1000 --wait
"""

from __future__ import annotations

import _venv  # noqa: F401  # isort: skip - switches to the checkout's .venv

import time

from rich.console import Console
from rich.progress import Progress

from clusterkit.runtime import client, script
from clusterkit.runtime.bulk import WINDOW, submit_many


def main() -> None:
    """Submit the tasks and, with --wait, fetch every result."""
    parser = script.argument_parser(__doc__)
    parser.add_argument("task", nargs="?", default="tasks.probes.echo", help="task that takes one number")
    parser.add_argument("--count", type=int, default=10_000, metavar="N", help="submit 0 to N-1")
    parser.add_argument("--window", type=int, default=WINDOW, help=f"max. unconfirmed (default {WINDOW})")
    parser.add_argument("--queue", help="override the task's queue")
    parser.add_argument("--wait", action="store_true", help="wait for all results")
    options = parser.parse_args()
    app = client.connect(cluster=options.cluster)
    queue = options.queue or client.queue_of(app, options.task)
    with Progress(console=Console(stderr=True)) as bar:
        shown = bar.add_task("submitting", total=options.count)
        started = time.monotonic()
        submission = submit_many(
            options.task,
            range(options.count),
            app=app,
            queue=queue,
            window=options.window,
            ignore_result=not options.wait,
            on_progress=lambda confirmed, _: bar.update(shown, completed=confirmed),
        )
    seconds = time.monotonic() - started
    print(
        f"{submission.confirmed} confirmed in {seconds:.2f} s: {submission.confirmed / seconds:,.0f} a second"
    )
    if options.wait:
        for result in submission:
            client.wait(result)
        print(f"all done after {time.monotonic() - started:.2f} s")


if __name__ == "__main__":
    script.run(main)
