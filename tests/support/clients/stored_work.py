"""A producer that leaves one of each kind of work in a cluster. It works with any runtime on PYTHONPATH.

    python stored_work.py PRODUCER_FILE TIMEOUT send
    python stored_work.py PRODUCER_FILE TIMEOUT read|wait IDS

The cluster runs the example app, and its queue `io` is paused. The producer may schedule and revoke. `send`
prints the tasks' ids by name, as JSON. `read` takes that text, and prints each task's state and result, and
the schedule entry. `wait` first waits for the results.
"""

from __future__ import annotations

import atexit
import json
import os
import sys
from pathlib import Path

from celery import chord
from celery.utils import nodenames
from redbeat import RedBeatSchedulerEntry

from clusterkit.runtime import client

HELD = "io"
DAY = 86_400


def send(app, timeout):
    def call(task, *arguments, queue="default", **options):
        return app.signature(f"tasks.probes.{task}", arguments, queue=queue, **options)

    header = [call("echo", 1), call("echo", 2, queue=HELD)]
    first = header[0].freeze()
    sent = {
        "finished": call("echo", {"text": "Zoë", "numbers": [1, 2.5]}).delay(),
        "failed": call("fail", "out of stock").delay(),
        "dead": app.send_task("tasks.nobody.knows", kwargs={"note": "dead"}, queue="default"),
        "waiting": call("echo", "waiting", queue=HELD).delay(),
        "revoked": call("echo", "revoked", queue=HELD).delay(),
        "tomorrow": call("echo", "tomorrow", countdown=DAY).delay(),
        "chain": (call("echo", "chain", queue=HELD) | call("echo")).delay(),
        "chord": chord(header, call("echo"), app=app)(),
        "header": first,
    }
    for name in ("finished", "failed", "dead", "header"):
        sent[name].get(timeout=timeout, propagate=False)
    sent["revoked"].revoke()
    entry = RedBeatSchedulerEntry("remind", "tasks.probes.echo", DAY, args=["first"], app=app).save()
    entry.next(only_update_last_run_at=True)  # a new entry would run at once
    entry = RedBeatSchedulerEntry.from_key(entry.key, app=app)
    entry.args = ["changed"]
    entry.save()
    return {name: result.id for name, result in sent.items()}


def read(app, ids):
    found = {}
    for name, task_id in ids.items():
        result = app.AsyncResult(task_id)
        value = result.result
        if isinstance(value, BaseException):
            value = [type(value).__name__, *map(str, value.args)]
        found[name] = [result.state, value]
    entry = RedBeatSchedulerEntry.from_key(RedBeatSchedulerEntry("remind", app=app).key, app=app)
    found["schedule"] = [entry.task, entry.args, entry.schedule.seconds, entry.last_run_at.isoformat()]
    return found


def main():
    file, timeout, action, *rest = sys.argv[1:]
    nodenames.gethostname = lambda: "producer"  # a message names its sender's host
    app = client.connect(path=Path(file), timeout=float(timeout))
    ids = json.loads(rest[0]) if rest else {}
    for task_id in ids.values() if action == "wait" else ():
        app.AsyncResult(task_id).get(timeout=float(timeout), propagate=False)
    print(json.dumps(send(app, float(timeout)) if action == "send" else read(app, ids)), flush=True)  # noqa: T201
    atexit._run_exitfuncs()  # sends the last `task-sent` events
    os._exit(0)  # skip finalizers: AsyncResult objects contact the result store at interpreter exit


if __name__ == "__main__":
    main()
