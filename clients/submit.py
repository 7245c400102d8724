#!/usr/bin/env python3
"""Submit any task of the deployed release by its name.

Examples:
  submit.py --list
  submit.py tasks.compute.fibonacci '[30]' --wait
  submit.py tasks.probes.echo '{"value": "hello"}' --wait --timeout 10
  submit.py tasks.probes.sleep '[5]' --countdown 60
"""

from __future__ import annotations

import _venv  # noqa: F401  # isort: skip - switches to the checkout's .venv

import json
import sys

from clusterkit.runtime import client, script


def main() -> None:
    """Submit the task; print only its id on stdout, or with --wait only its result as JSON."""
    parser = script.argument_parser(__doc__)
    parser.add_argument("task", nargs="?", help="the task's name")
    parser.add_argument("args", nargs="?", default="[]", help="JSON: a list of args or an object of kwargs")
    parser.add_argument("--list", action="store_true", help="list the tasks and their queues")
    parser.add_argument("--wait", action="store_true", help="wait for the result; exit 9 if the task fails")
    parser.add_argument("--timeout", type=float, metavar="SECONDS", help="maximum time to wait")
    parser.add_argument("--queue", help="override the task's queue")
    parser.add_argument("--countdown", type=int, metavar="SECONDS", help="delay the task by this long")
    options = parser.parse_args()
    if not (options.task or options.list):
        parser.error("pass a task name or --list")
    args, kwargs = script.read_arguments(options.args)
    app = client.connect(cluster=options.cluster)
    if options.list:
        print("\n".join(f"{name:40} {queue}" for name, queue in client.known_tasks(app).items()))
        return
    default = client.queue_of(app, options.task)
    queue = options.queue or default
    paused = client.pause_of(app, queue)
    result = app.send_task(options.task, args, kwargs, queue=queue, countdown=options.countdown)
    print(f"submitted task {result.id}", file=sys.stderr)
    if paused:
        print(f"the task waits until its queue is resumed: {paused}", file=sys.stderr)
    print(json.dumps(client.wait(result, timeout=options.timeout)) if options.wait else result.id)


if __name__ == "__main__":
    script.run(main)
