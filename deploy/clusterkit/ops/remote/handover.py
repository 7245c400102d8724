r"""Tells whether new worker nodes serve, before the old ones they shall replace are asked to end.

    python -m clusterkit.ops.remote.handover .cluster/lab/operator.json h4 \
        '[{"name": "worker-cpu.b", "replaces": "worker-cpu"}]' '{"cpu": ["cpu", "default"]}'

Role `worker` runs it on the control machine, whose operator may send control commands; no worker may. It ends
with 0 when every new node consumes its queues and runs tasks, otherwise with 1 and what is missing; then it
prints the services that lack something.
"""

from __future__ import annotations

import atexit
import gc
import json
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if __name__ == "__main__":  # before the large imports; see ansible/bin/ansible-playbook
    gc.set_threshold(200_000)
    atexit.register(gc.freeze)

from amqp.exceptions import NotFound, ResourceLocked
from kombu.exceptions import OperationalError

from clusterkit.runtime import client
from clusterkit.runtime._builtin.probe import PROBE
from clusterkit.runtime.errors import ClusterkitError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from celery import Celery
    from kombu import Connection

#: Seconds new nodes have to come up and run a task.
DEADLINE: Final = 120.0
#: Seconds an answer to a control command may take.
_ANSWER: Final = 2.0
#: Seconds between two checks. RabbitMQ logs each check of a control queue that does not exist yet.
_POLL_INTERVAL: Final = 0.25
#: Probes for each idle node and look; the broker gives them to all of a queue's consumers in turn.
_PROBES: Final = 4


@dataclass(frozen=True)
class Pair:
    """A new worker node and the one it shall replace, by Celery's names, and the queues of both."""

    new: str
    old: str
    queues: tuple[str, ...]


def pairs_of(host: str, joining: str, queues: str) -> list[Pair]:
    """Return the pairs of ``host`` from role `worker`'s JSON: what joins, and the queues of each node."""
    consumed: dict[str, list[str]] = json.loads(queues)
    pairs = []
    for one in json.loads(joining):
        new, old = (one[key].removeprefix("worker-") for key in ("name", "replaces"))
        pairs.append(Pair(f"{new}@{host}", f"{old}@{host}", tuple(consumed[new.partition(".")[0]])))
    return pairs


def wait(app: Celery, pairs: Iterable[Pair], deadline: float = DEADLINE) -> dict[str, str]:
    """Wait until the new nodes serve; return what each of them lacks, by name: nothing when all do.

    A node serves when it consumes its queues and has begun a task since it started. An idle one is sent probe
    tasks; behind a backlog a task of the backlog will do.
    """
    pending = {pair.new: pair for pair in pairs}
    lacks = dict.fromkeys(pending, "does not answer")
    with app.connection_for_write() as connection:
        passing = (OperationalError, OSError, *connection.connection_errors, *connection.channel_errors)
        began = time.monotonic()
        while pending and (waited := time.monotonic() - began) < deadline:
            try:
                if started := [name for name in pending if _is_listening(app, connection, name)]:
                    _look(app, connection, started, pending, lacks)
            except passing as error:
                connection.collect()
                lacks.update(dict.fromkeys(pending, f"cannot be asked: {error}"))
            # Less often as time goes by, because an idle node is sent probe tasks each time.
            time.sleep(min(max(_POLL_INTERVAL, waited / 20), _ANSWER) if pending else 0)
    return {name: lacks[name] for name in pending}


def _is_listening(app: Celery, connection: Connection, node: str) -> bool:
    """Return whether ``node`` consumes its control queue.

    Cheaper than waiting for an answer: a control command is written to the quorum queue of every node.
    """
    connection.connect()
    try:
        with connection.channel() as channel:
            queue = app.control.mailbox.get_queue(node).name
            return bool(channel.queue_declare(queue, passive=True).consumer_count)
    except NotFound:
        return False
    except ResourceLocked:  # with Celery's own settings the queue is exclusive to its node
        return True


def _look(
    app: Celery, connection: Connection, names: list[str], pending: dict[str, Pair], lacks: dict[str, str]
) -> None:
    """Query the nodes ``names`` once, and remove those that serve from ``pending``."""
    nodes = app.control.inspect(names, timeout=_ANSWER, limit=len(names), connection=connection)
    stats: dict[str, Any] = nodes.stats() or {}
    queues: dict[str, Any] = (nodes.active_queues() or {}) if stats else {}
    for name, found in stats.items():
        pair = pending[name]
        missing = set(pair.queues) - {queue["name"] for queue in queues.get(name, ())}
        if missing:
            lacks[name] = f"does not consume {', '.join(sorted(missing))}"
        elif not found.get("total"):
            lacks[name] = "consumes its queues, but has begun no task"
            for _ in range(_PROBES):
                app.send_task(PROBE, queue=pair.queues[0], ignore_result=True)
        else:
            del pending[name]


def main(arguments: list[str]) -> int:
    """Wait for the nodes in ``arguments``: the operator's cluster file, and what ``pairs_of`` takes."""
    path, *described = arguments
    try:
        app = client.connect(path=Path(path))
    except ClusterkitError as error:
        print(error, file=sys.stderr)  # noqa: T201 - the task that runs it shows this
        return 1
    lacking = wait(app, pairs_of(*described))
    for name, what in lacking.items():
        message = f"{name} {what} after {DEADLINE:.0f} s; no running node was stopped"
        print(message, file=sys.stderr)  # noqa: T201 - as above
        print(f"worker-{name.partition('@')[0]}")  # noqa: T201 - as above
    return 1 if lacking else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
