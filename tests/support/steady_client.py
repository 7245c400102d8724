"""A client that sends tasks all the time: run with the runtime of any version of the kit on PYTHONPATH.

    python steady_client.py CLIENT_FILE WAIT_TIMEOUT

It says `ready` when the first task is confirmed, sends until its standard input ends, and waits for the
results. Then it prints as JSON which kit it is, how many tasks were confirmed, which had no result, and the
seconds that each call took that had to wait.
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
#: Tasks a second, and the seconds that each takes.
RATE, SECONDS = 10, 0.1
#: Seconds from which a call counts as having waited.
WAITED = 5


def main() -> None:
    """Send, wait, print."""
    timeout = float(sys.argv[2])
    app = client.connect(path=Path(sys.argv[1]), timeout=timeout)
    app.conf.clusterkit_publish_deadline = timeout
    end = threading.Event()
    threading.Thread(target=_wait_for_the_end, args=[end], daemon=True).start()
    sent: list[AsyncResult] = []
    waits = []
    while not end.wait(1 / RATE):
        began = time.monotonic()
        sent.append(app.send_task("tasks.probes.sleep", [SECONDS], queue=QUEUES[len(sent) % len(QUEUES)]))
        if (took := time.monotonic() - began) >= WAITED:
            waits.append(round(took))
        if len(sent) == 1:
            print("ready", flush=True)  # noqa: T201
    lost = []
    for result in sent:
        try:
            result.get(timeout=timeout)
        except Exception as error:  # noqa: BLE001 - each is told
            lost.append(f"{result.id}: {error!r}")
            timeout = 1  # it was there for all of them
    said = {"kit": clusterkit.runtime.__file__, "confirmed": len(sent), "lost": lost, "waits": waits}
    print(json.dumps(said), flush=True)  # noqa: T201
    os._exit(0)  # results that are still alive talk to the result store at the interpreter's end


def _wait_for_the_end(end: threading.Event) -> None:
    sys.stdin.read()
    end.set()


if __name__ == "__main__":
    main()
