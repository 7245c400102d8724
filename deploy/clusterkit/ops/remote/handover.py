"""Wait until new worker nodes are ready, before the nodes that they replace are stopped.

The check runs on the control machine, because only the broker user `operator` may send Celery control
commands. The Ansible role `worker` requests it through `handover_server`.
"""

import json
import time
from dataclasses import dataclass
from functools import partial
from typing import Final
lazy from collections.abc import Callable, Iterable

from amqp.exceptions import NotFound, ResourceLocked
from kombu.exceptions import OperationalError
from redis.exceptions import RedisError
lazy from celery import Celery
lazy from kombu import Connection

from clusterkit.ops.remote import direct
from clusterkit.runtime.core.builtin.probe import PROBE
from clusterkit.runtime.core.store import paused_queues
from clusterkit.runtime.monitor.queues.pausing import UNSUPPORTED
lazy from clusterkit.runtime.contract.replies import Stats

_REPLY_TIMEOUT: Final = 2.0
#: Seconds between two checks. RabbitMQ logs each check of a control queue that does not exist yet.
_POLL_INTERVAL: Final = 0.25
#: Seconds that a listening node gets for its first report. Without a report, a check is a broadcast.
_REPORT_TIMEOUT: Final = 10.0
#: Probe tasks per idle node and check; the broker spreads them round-robin over a queue's consumers.
_PROBES: Final = 4
_IDLE: Final = "consumes its queues, but has not started a task"
_IGNORES_PAUSE: Final = f"{UNSUPPORTED}; resume its queues first"


@dataclass(frozen=True)
class Pair:
    """The Celery names of a new worker node and of the old node that it replaces, and their queues."""

    new: str
    old: str
    queues: tuple[str, ...]

    @property
    def has_old(self) -> bool:
        """Whether the new node replaces a running node."""
        return not self.old.startswith("@")


def pairs_of(host: str, joining: str, queues: str) -> list[Pair]:
    """Pair each new worker on ``host`` with the old worker that it replaces.

    ``joining`` is JSON with their service names: ``[{"name": "worker-cpu.b", "replaces": "worker-cpu"}]``.

    ``queues`` is JSON with the queues of each worker node in the inventory: ``{"cpu": ["cpu", "default"]}``.
    """
    consumed: dict[str, list[str]] = json.loads(queues)
    pairs = []
    for member in json.loads(joining):
        new, old = (member[key].removeprefix("worker-") for key in ("name", "replaces"))
        pairs.append(Pair(f"{new}@{host}", f"{old}@{host}", tuple(consumed[new.partition(".")[0]])))
    return pairs


def wait(
    app: Celery,
    pairs: Iterable[Pair],
    deadline: float,
    canceled: Callable[[], bool] = lambda: False,
) -> dict[str, str]:
    """Wait up to ``deadline`` seconds for new workers. Return ``{worker: reason}`` for those not ready.

    A worker is ready once it consumes its queues and has started a task. Idle workers are sent test tasks. A
    worker whose queues are all paused need not start a task.

    If a worker does not support pausing but one of its queues is paused, waiting cannot help. The function
    then returns at once, and lists only such workers. It also returns early once ``canceled()`` is true.
    """
    pending = {pair.new: pair for pair in pairs}
    reasons = dict.fromkeys(pending, "does not answer")
    with app.connection_for_write() as connection:
        transient: tuple[type[BaseException], ...]
        transient = (OperationalError, OSError, *connection.connection_errors, *connection.channel_errors)
        start, listening = time.monotonic(), dict[str, float]()
        while pending and not canceled() and (waited := time.monotonic() - start) < deadline:
            before = dict(reasons)
            try:
                for name in pending.keys() - listening.keys():
                    if _is_listening(app, connection, name):
                        listening[name] = waited
                if started := [name for name in pending if name in listening]:
                    known = direct.accepting(app, started)
                    late = waited - min(_REPORT_TIMEOUT, deadline / 4)
                    if asked := {
                        name: known.get(name, False)
                        for name in started
                        if name in known or listening[name] < late
                    }:
                        _check_nodes(app, connection, asked, pending, reasons)
            except transient as error:
                connection.collect()
                reasons.update(dict.fromkeys(pending, f"cannot be queried: {error}"))
            if _IGNORES_PAUSE in reasons.values():
                return {name: _IGNORES_PAUSE for name in pending if reasons[name] == _IGNORES_PAUSE}
            # A node that just got its first probes is usually ready at once. Otherwise back off, because
            # each check sends probe tasks to idle nodes.
            if pending and not any(reasons[name] == _IDLE != before[name] for name in pending):
                time.sleep(min(max(_POLL_INTERVAL, waited / 10), _REPLY_TIMEOUT))
    return {name: reasons[name] for name in pending}


def _is_listening(app: Celery, connection: Connection, node: str) -> bool:
    """Return whether the worker ``node`` consumes its control (pidbox) queue.

    This check is cheaper than a ping, which the broker would write to the control queue of every worker.
    """
    connection.connect()
    try:
        with connection.channel() as channel:
            queue = app.control.mailbox.get_queue(node).name  # type: ignore[attr-defined, unused-ignore]
            return bool(channel.queue_declare(queue, passive=True).consumer_count)
    except NotFound:
        return False
    except ResourceLocked:  # with Celery's own settings the queue is exclusive to its node
        return True


def _check_nodes(
    app: Celery,
    connection: Connection,
    nodes: dict[str, bool],
    pending: dict[str, Pair],
    reasons: dict[str, str],
) -> None:
    """Update ``pending`` and ``reasons``. ``nodes`` says for each whether it accepts direct commands."""
    ask = partial(direct.ask, app, connection, timeout=_REPLY_TIMEOUT, is_direct=all(nodes.values()))
    stats: dict[str, Stats] = ask("stats", nodes)
    queues = ask("active_queues", stats) if stats else {}
    for name, found in stats.items():
        pair = pending[name]
        missing = set(pair.queues) - {queue["name"] for queue in queues.get(name, ())}
        state = found.get("clusterkit_pauses")
        usable = [queue for queue in pair.queues if not state or queue not in state["paused"]]
        if not state and _has_pause(app, pair):
            reasons[name] = _IGNORES_PAUSE
        elif state and not state["known"]:
            reasons[name] = "cannot read the paused queues from the result store"
        elif missing:
            reasons[name] = f"does not consume {', '.join(sorted(missing))}"
        elif usable and not found.get("total"):
            reasons[name] = _IDLE
            for _ in range(_PROBES):
                app.send_task(PROBE, queue=usable[0], ignore_result=True)
        else:
            del pending[name]


def _has_pause(app: Celery, pair: Pair) -> bool:
    try:
        return bool(paused_queues.read(app.backend.client, pair.queues))
    except RedisError:  # the health check after the handover checks the paused queues again
        return False


def has_timed_out(failed: dict[str, str]) -> bool:
    """Return whether the result of `wait` lists nodes that might have become ready with more time."""
    return any(reason != _IGNORES_PAUSE for reason in failed.values())


def describe(failed: dict[str, str], deadline: float) -> tuple[str, str]:
    """Format the result of `wait` as two texts with one line per worker: service names, and reasons."""
    services = reasons = ""
    for name, reason in failed.items():
        after = "" if reason == _IGNORES_PAUSE else f" after {deadline:.0f} s"
        services += f"worker-{name.partition('@')[0]}\n"
        reasons += f"{name} {reason}{after}\n"
    return services, reasons
