"""A developer's app that is not on a cluster: runs a worker, uses it, and prints the outcome as JSON.

python devapp.py BROKER_URL POOL DIRECTORY
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any, Final

from celery import Celery, shared_task, signals
from kombu import Exchange, Queue

from clusterkit.runtime import configure

TIMEOUT: Final = 240
#: What `run` returns if everything works as in Celery without the kit.
EXPECTED: Final = {
    "default": "celery",
    "routed": "mail",
    "own exchange": "video.encode",
    "delayed": "celery",
    "revoked": "REVOKED",
    "ping": ["pong"],
}


def run(broker: str, pool: str, directory: Path) -> dict[str, Any]:
    """Run this script and return its outcome; fail if the worker logs an error."""
    command = [sys.executable, __file__, broker, pool, str(directory)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * TIMEOUT, check=False)
    assert not any(word in done.stderr for word in ("ERROR", "CRITICAL", "Traceback")), done.stderr
    outcome: dict[str, Any] = json.loads((directory / "outcome.json").read_text())
    return outcome


def main(broker: str, pool: str, directory: str) -> None:
    app = Celery("dev", broker=broker, backend=f"file://{directory}")
    app.conf.task_queues = [Queue("celery"), Queue("video", Exchange("media", "topic"), "video.#")]
    app.conf.task_routes = {"routed": {"queue": "mail"}}
    configure(app)

    def routing_key(task: Any) -> str:
        return str(task.request.delivery_info["routing_key"])

    plain, routed = (shared_task(name=name, bind=True)(routing_key) for name in ("plain", "routed"))

    def use() -> None:
        try:
            # Longer than the kit's timers on a cluster (5 s), so that an error in one of them is logged.
            delayed, revoked = plain.apply_async(countdown=7), plain.apply_async(countdown=3_600)
            sent = {
                "default": plain.delay(),
                "routed": routed.delay(),
                "own exchange": plain.apply_async(exchange="media", routing_key="video.encode"),
                "delayed": delayed,
            }
            outcome: dict[str, Any] = {
                name: result.get(TIMEOUT, disable_sync_subtasks=False) for name, result in sent.items()
            }
            revoked.revoke(reply=True, limit=1, timeout=TIMEOUT)
            outcome["revoked"] = revoked.state
            answers = app.control.ping(limit=1, timeout=TIMEOUT)
            outcome["ping"] = [answer["ok"] for one in answers for answer in one.values()]
            Path(directory, "outcome.json").write_text(json.dumps(outcome))
        finally:
            os.kill(os.getpid(), signal.SIGTERM)

    signals.worker_ready.connect(lambda **_: threading.Thread(target=use, daemon=True).start(), weak=False)
    options = "--concurrency=1 --queues=celery,mail,video --without-mingle --without-gossip"
    app.conf.worker_redirect_stdouts = False
    app.worker_main(["--quiet", "worker", f"--pool={pool}", *options.split()])


if __name__ == "__main__":
    main(*sys.argv[1:])
