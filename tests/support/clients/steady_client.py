"""A client that sends tasks continuously. It works with any version of the runtime on PYTHONPATH.

    python steady_client.py CLIENT_FILE TIMEOUT

It prints `ready` when the first task is confirmed, sends until its standard input is closed, and waits for
the results. Then it prints as JSON the runtime's path, the number of confirmed tasks, the tasks without a
result, and the duration in seconds of each slow publish.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from pathlib import Path

from celery.result import AsyncResult

import clusterkit.runtime
from clusterkit.runtime import client

QUEUES = ("cpu", "io", "default")
#: Tasks per second, and the duration of each in seconds.
RATE, SECONDS = 10, 0.1
#: A publish that takes at least this many seconds is reported as slow.
WAITED = 5


def main() -> None:
    """Send tasks, wait for their results, and print the report."""
    timeout = float(sys.argv[2])
    app = client.connect(path=Path(sys.argv[1]), timeout=timeout)
    app.conf.clusterkit_publish_deadline = timeout
    end = threading.Event()
    threading.Thread(target=_wait_for_the_end, args=[end], daemon=True).start()
    sent: list[AsyncResult] = []
    waits = []
    while not end.wait(1 / RATE):
        started = time.monotonic()
        sent.append(app.send_task("tasks.probes.sleep", [SECONDS], queue=QUEUES[len(sent) % len(QUEUES)]))
        if (took := time.monotonic() - started) >= WAITED:
            waits.append(round(took))
        if len(sent) == 1:
            print("ready", flush=True)  # noqa: T201
    lost = []
    for result in sent:
        try:
            result.get(timeout=timeout)
        except Exception as error:  # noqa: BLE001 - every error is reported
            lost.append(f"{result.id}: {error!r}")
            timeout = 1  # the remaining tasks have had the full timeout too
    report = {"kit": clusterkit.runtime.__file__, "confirmed": len(sent), "lost": lost, "waits": waits}
    print(json.dumps(report), flush=True)  # noqa: T201
    os._exit(0)  # skip finalizers: AsyncResult objects contact the result store at interpreter exit


def _wait_for_the_end(end: threading.Event) -> None:
    sys.stdin.read()
    end.set()


if __name__ == "__main__":
    main()
