"""Malformed messages on every pool, and unresponsive worker nodes: no crash, hang or leaked message."""

from __future__ import annotations

import json
import os
import signal
import time
from typing import Any

import amqp
import pytest
from celery import Celery
from hypothesis import HealthCheck, Phase, given, settings

from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.errors import DeadLetterError
from tests.support.clusters import everypool
from tests.support.clusters.everypool import POOLS, STOP_TIMEOUT
from tests.support.harness import WAIT_TIMEOUT, LocalCluster, eventually
from tests.support.inputs import foreign_messages
from tests.support.inputs.malformed_messages import Fuzzed, messages
from tests.support.lab.labcluster import MEASUREMENTS

pytestmark = pytest.mark.redeploys(everypool.SETTINGS)
ECHO = "promises.app.echo"
#: A task duration in seconds that exceeds the watchdog's limit for an unresponsive main process.
LONGER = 60


@pytest.fixture
def main_pids(cluster: LocalCluster) -> dict[str, int]:
    """Node name -> pid of its main process."""
    return {name: cluster.pid_of(f"worker-{name}") for name in POOLS}


def held(cluster: LocalCluster) -> dict[str, int]:
    """Return the number of ready and unacknowledged messages in each node's queue."""
    queues = cluster.broker().queues()
    return {name: queues[name].ready + queues[name].unacknowledged for name in POOLS}


def dead_letters(cluster: LocalCluster) -> list[dict[str, Any]]:
    done = cluster.make("failed-list", "DEAD=1", "LIMIT=0", "JSON=1")
    found: list[dict[str, Any]] = json.loads(done.stdout)["failed"]
    return found


class Attacker:
    """Publishes arbitrary messages with a producer's permissions."""

    def __init__(self, app: Celery) -> None:
        self._app = app
        self._connection: Any = None

    def send(self, queue: str, fuzzed: Fuzzed) -> bool:
        """Publish a message; return whether the broker accepted it. Some headers close the connection."""
        if self._connection is None:
            self._connection = self._app.connection_for_write()
        message = amqp.Message(
            fuzzed.body,
            application_headers=fuzzed.headers,
            content_type=fuzzed.content_type,
            content_encoding=fuzzed.content_encoding,
            delivery_mode=2,
            **fuzzed.properties,
        )
        try:
            self._connection.default_channel.basic_publish_confirm(
                message, exchange="celery", routing_key=queue, mandatory=True
            )
        except (*self._connection.connection_errors, *self._connection.channel_errors):
            self._connection.collect()
            self._connection = None
            return False
        return True


@pytest.mark.parametrize("queue", POOLS)
def test_runs_messages_from_clients_in_other_languages(app: Celery, queue: str) -> None:
    sender, sent = Attacker(app), {}
    for shape in foreign_messages.SHAPES:
        task_id, message = foreign_messages.message(shape, ECHO)
        assert sender.send(queue, message)
        sent[shape] = app.AsyncResult(task_id)
    outcomes = {shape: result.get(timeout=WAIT_TIMEOUT, propagate=False) for shape, result in sent.items()}
    assert outcomes == dict.fromkeys(foreign_messages.SHAPES, 1)


def test_dead_letter_error_explains_a_task_that_always_requeues_itself(app: Celery) -> None:
    with pytest.raises(DeadLetterError, match=r"delivery limit reached: .*Reject\(requeue=True\)"):
        app.send_task("promises.app.requeue", queue="default").get(timeout=WAIT_TIMEOUT)


def send_fuzzed(app: Celery, queue: str, many: int) -> int:
    """Publish ``many`` fuzzed messages; return how many the broker accepted."""
    attacker, taken = Attacker(app), [0]

    @settings(
        max_examples=many,
        deadline=None,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=[*HealthCheck],
    )
    @given(messages(ECHO))
    def send(fuzzed: Fuzzed) -> None:
        taken[0] += attacker.send(queue, fuzzed)

    send()
    return taken[0]


def leaked(cluster: LocalCluster) -> dict[str, int]:
    """Return the number of leaked messages and slots that each node has detected."""
    stats = operator_app(cluster.model).control.inspect(timeout=60, limit=len(POOLS)).stats()
    return {
        logical(name).partition("@")[0]: stat["clusterkit_stuck"]["messages"]
        + stat["clusterkit_stuck"]["slots"]
        for name, stat in stats.items()
    }


@pytest.mark.gate
def test_fuzzed_messages_run_or_are_dead_lettered_without_harming_a_node(
    cluster: LocalCluster, app: Celery, main_pids: dict[str, int]
) -> None:
    cluster.make("failed-drop", "DEAD=1", "ALL=1", "YES=1")
    taken = {name: send_fuzzed(app, name, 100) for name in POOLS}
    for name in POOLS:
        assert app.send_task(ECHO, [name], queue=name).get(timeout=WAIT_TIMEOUT) == name
    eventually(
        lambda: not any(held(cluster).values()),
        what="no queue and no node holds a message",
        cluster=cluster,
        every=2,
    )
    assert {name: cluster.pid_of(f"worker-{name}") for name in POOLS} == main_pids
    found = dead_letters(cluster)
    for name, pool in POOLS.items():
        dead = [letter for letter in found if letter["queue"] == name]
        # A node records at most 1,000 reasons per hour, and none while the result store is unreachable.
        recorded = [letter for letter in dead if letter["node"]]
        assert all(record["error"].partition(f"{record['kind']}: ")[2] for record in recorded)
        kinds = {record["kind"] for record in recorded}
        assert "MalformedTaskError" in kinds
        MEASUREMENTS.append(
            f"fuzzed messages, {name} ({pool}): {taken[name]} sent, {len(dead)} dead letters,"
            f" {len(recorded)} with a reason ({', '.join(sorted(kinds))}), 0 unacknowledged, 0 exited"
        )
    assert leaked(cluster) == dict.fromkeys(POOLS, 0)


@pytest.mark.long
def test_down_waits_for_running_tasks_but_not_for_an_unresponsive_node(
    cluster: LocalCluster, app: Celery, main_pids: dict[str, int]
) -> None:
    """The tasks run longer than the watchdog's limit for an unresponsive main process."""
    logs = {name: cluster.home / "log" / f"{cluster.running_slot(f'worker-{name}')}.log" for name in POOLS}
    log_offsets = {name: path.stat().st_size for name, path in logs.items()}
    sent = {
        # The time limit of the queue `batches` is only 60 s.
        name: app.send_task("promises.app.sleep", [LONGER], queue=name, time_limit=WAIT_TIMEOUT)
        for name in POOLS
        if name != "default"
    }
    # The `solo` node does not reply while it runs a task.
    inspect = operator_app(cluster.model).control.inspect(timeout=10, limit=len(POOLS) - 1)
    eventually(
        lambda: sum(map(len, (inspect.active() or {}).values())) >= len(sent) - 1,
        what="the tasks run",
        cluster=cluster,
    )
    os.kill(main_pids["default"], signal.SIGSTOP)
    started = time.monotonic()
    cluster.make("cluster-down")
    took = time.monotonic() - started
    assert took < STOP_TIMEOUT
    MEASUREMENTS.append(f"cluster-down with tasks of {LONGER} s and a node that stands still: {took:.0f} s")
    cluster.up()
    assert [result.get(timeout=WAIT_TIMEOUT) for result in sent.values()] == [LONGER] * len(sent)
    for name, path in logs.items():
        output = path.read_bytes()[log_offsets[name] :].decode(errors="replace")
        assert ("has been unresponsive for" in output) == (name == "default"), name
