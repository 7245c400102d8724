"""A Celery app without a cluster, as in development. As a script, it runs tasks and prints the outcome."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from celery import Celery, shared_task
from celery.contrib.testing.worker import start_worker
from kombu import Exchange, Queue

from clusterkit.runtime import configure
from clusterkit.runtime.bulk import submit_many

TIMEOUT: Final = 240
QUEUES: Final = "celery,mail,video"
#: What `run` returns if everything behaves as in plain Celery.
EXPECTED: Final = {
    "default": "celery",
    "routed": "mail",
    "own exchange": "video.encode",
    "delayed": "celery",
    "many": "mail",
    "revoked": "REVOKED",
    "ping": ["pong"],
}


def run(broker: str, directory: Path, python: str = sys.executable) -> dict[str, Any]:
    """Run this script with ``python`` and return its outcome; fail if it logs an error."""
    environment = {**os.environ, "CELERY_BROKER_URL": broker, "CELERY_RESULT_BACKEND": f"file://{directory}"}
    done = subprocess.run(
        [python, "-P", __file__], env=environment, capture_output=True, text=True, check=False
    )
    assert not any(word in done.stderr for word in ("ERROR", "CRITICAL", "Traceback")), done.stderr
    outcome: dict[str, Any] = json.loads(done.stdout)
    return outcome


def routing_key(task: Any) -> str:
    return str(task.request.delivery_info["routing_key"])


@contextlib.contextmanager
def worker(app: Celery) -> Iterator[None]:
    """Run a worker: in a thread for the in-memory broker, otherwise as a prefork subprocess."""
    if app.conf.broker_url == "memory://":
        with start_worker(app, queues=QUEUES, perform_ping_check=False, shutdown_timeout=TIMEOUT):
            yield
        return
    command = [
        sys.executable,
        "-P",
        __file__,
        "worker",
        "-c1",
        f"-Q{QUEUES}",
        "--without-mingle",
        "--without-gossip",
    ]
    with subprocess.Popen(command, stdout=sys.stderr) as process:
        try:
            yield
        finally:
            process.terminate()


def main() -> None:
    app = Celery("dev")
    app.conf.broker_connection_timeout = TIMEOUT  # a busy broker can miss the default of 4 s
    app.conf.task_queues = [Queue("celery"), Queue("video", Exchange("media", "topic"), "video.#")]
    app.conf.task_routes = {"routed": {"queue": "mail"}}
    configure(app)
    plain, routed = (shared_task(name=name, bind=True)(routing_key) for name in ("plain", "routed"))
    if sys.argv[1:]:
        app.worker_main(sys.argv[1:])
        return
    with worker(app):
        plain.delay().get(TIMEOUT, disable_sync_subtasks=False)  # the worker has declared its queues
        sent = {
            "default": plain.delay(),
            "routed": routed.delay(),
            "own exchange": plain.apply_async(queue="video", routing_key="video.encode"),
            # Longer than clusterkit's periodic timers (5 s), so that an error in one of them is logged.
            "delayed": plain.apply_async(countdown=7),
            "many": submit_many(routed, [(), ()])[1],
        }
        revoked = plain.apply_async(countdown=3_600)
        outcome = {name: result.get(TIMEOUT, disable_sync_subtasks=False) for name, result in sent.items()}
        app.control.revoke(revoked.id, reply=True, limit=1, timeout=TIMEOUT)
        outcome["revoked"] = revoked.state
        answers = app.control.ping(limit=1, timeout=TIMEOUT)
        outcome["ping"] = [answer["ok"] for reply in answers for answer in reply.values()]
    print(json.dumps(outcome), file=sys.__stdout__)


if __name__ == "__main__":
    main()
