r"""Tells whether new worker nodes serve, before the old ones they shall replace are asked to end.

    python -m clusterkit.ops.live.handover .cluster/lab/operator.json h4 \
        '[{"name": "worker-cpu.b", "replaces": "worker-cpu"}]' '{"cpu": ["cpu", "default"]}'

Role `worker` runs it on the control machine, whose operator may send control commands; no worker may. It ends
with 0 when every new node consumes its queues and runs tasks, otherwise with 1 and what is missing; then it
prints the services that lack something.
"""

from __future__ import annotations

import json
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from kombu.exceptions import OperationalError

from clusterkit.runtime import client
from clusterkit.runtime.builtin.probe import PROBE
from clusterkit.runtime.errors import ClusterkitError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from celery import Celery

#: Seconds new nodes have to come up and run a task.
DEADLINE: Final = 120.0
#: Seconds an answer to a control command may take.
_ANSWER: Final = 2.0
#: A node that is still starting never answers, so the wait for its first answer is also the polling interval.
#: It begins at these seconds, and grows with the time that the start has taken, for slow hosts and networks.
_FIRST_ANSWER: Final = 0.2
_GROWTH: Final = 0.1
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
    connection = app.connection_for_write()  # not opened: it knows which errors mean that it was lost
    passing = (OperationalError, OSError, *connection.connection_errors, *connection.channel_errors)
    began = time.monotonic()
    while pending and (waited := time.monotonic() - began) < deadline:
        interval = min(max(_FIRST_ANSWER, waited * _GROWTH), _ANSWER)
        try:
            _look(app, pending, lacks, interval)
        except passing as error:
            lacks.update(dict.fromkeys(pending, f"cannot be asked: {error}"))
        time.sleep(interval / 4 if pending else 0)
    return {name: lacks[name] for name in pending}


def _look(app: Celery, pending: dict[str, Pair], lacks: dict[str, str], timeout: float) -> None:
    """Ask the pending nodes once, waiting ``timeout`` seconds; take out of ``pending`` those that serve."""
    stats: dict[str, Any] = app.control.inspect([*pending], timeout=timeout, limit=len(pending)).stats() or {}
    alive = app.control.inspect([*stats], timeout=_ANSWER, limit=len(stats))
    queues: dict[str, Any] = (alive.active_queues() or {}) if stats else {}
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
