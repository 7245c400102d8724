"""A long task with checkpoints survives everything that happens to a cluster of three hosts."""

from __future__ import annotations

import json
import math
import re
import uuid

import labapp
import pytest
from celery import chord
from harness import WAIT_TIMEOUT, eventually
from labcluster import MEASUREMENTS, LabCluster

from clusterkit.extras.drills.long_tasks import ITEMS, LongTask
from clusterkit.ops.remote import session
from clusterkit.runtime._builtin.drill import ITEM_SECONDS
from clusterkit.runtime._store.checkpoints import INTERVAL

#: The documented bound: the items of one interval, and the item in progress.
MOST_REPEATS = round(INTERVAL / ITEM_SECONDS) + 1


def journal(cluster: LabCluster) -> list[tuple[str, float, str]]:
    """Return the host and unit, the time and the text of each line by or about a worker node."""
    command = "journalctl --namespace='*' --boot --all --output=json --unit 'clusterkit-worker-*'"
    return [
        (
            f"{host}/{line.get('UNIT') or line.get('_SYSTEMD_UNIT')}",
            int(line["__REALTIME_TIMESTAMP"]) / 1e6,
            str(line["MESSAGE"]),
        )
        for host in cluster.model.group("workers")
        for line in map(json.loads, re.findall(r"^\{.*", cluster.on(host, command), re.MULTILINE))
    ]


def seconds_to_exit(lines: list[tuple[str, float, str]], task_id: str) -> list[float]:
    """Return the time from SIGTERM to the exit of each node that interrupted the task."""
    found = []
    for unit, at, text in lines:
        if f"[{task_id}] is interrupted at a checkpoint: its worker is stopping" in text:
            own = [(when, what) for where, when, what in lines if where == unit]
            signalled = max((when for when, what in own if "Warm shutdown" in what and when <= at), default=0)
            exited = min((when for when, what in own if "Deactivated" in what and when >= at), default=0)
            found.append(round(exited - signalled, 1) if exited and signalled else math.nan)
    return found


@pytest.mark.long
def test_a_task_in_a_chord_resumes_after_releases_kills_and_a_store_failover(cluster: LabCluster) -> None:
    app = session.operator_app(cluster.model)
    task = LongTask(app, uuid.uuid4().hex, "cpu")
    task_id = task.signature.freeze().id
    echo = app.signature("tasks.probes.echo", queue="default")
    body = chord([task.signature, echo.clone([1])], app=app)(echo.clone())
    try:
        for number in range(3):
            run = task.next_item()["run"]
            labapp.new_version(cluster, f"checkpoints{number}")
            cluster.make("cluster-release")
            eventually(lambda: task.next_item()["run"] != run, what="the task has moved")  # noqa: B023

        process = task.next_item()
        cluster.on(process["node"].partition("@")[2], f"kill -s KILL {process['pid']}")
        eventually(lambda: task.next_item()["run"] != process["run"], what="the task resumes")

        node = task.next_item()
        host = node["node"].partition("@")[2]
        cluster.on(host, f"systemctl kill --kill-whom=all --signal=KILL {cluster.unit(host, 'cpu')}")
        eventually(lambda: task.next_item()["run"] != node["run"], what="the task resumes")

        master = session.store_master(cluster.model)
        cluster.on(
            master, "systemctl kill --signal=STOP clusterkit-valkey"
        )  # or it would restart as the master
        try:
            eventually(lambda: session.store_master(cluster.model) != master, what="a failover", every=1)
        finally:
            cluster.on(master, "systemctl kill --signal=KILL clusterkit-valkey")
        task.next_item()
    finally:
        task.hurry()
    assert body.get(timeout=WAIT_TIMEOUT) == [ITEMS, 1]

    repeats = task.repeats()
    after_kills = [repeats.pop(record["run"]) for record in (process, node)]
    MEASUREMENTS.append(
        f"checkpoints: {ITEMS} items; repeated after {len(repeats)} graceful stops: {sum(repeats.values())},"
        f" after a killed process and a killed node: {after_kills}"
    )
    assert len(repeats) >= 3
    assert set(repeats.values()) == {0}
    assert max(after_kills) <= MOST_REPEATS
    cluster.healthy()
    lines = journal(cluster)
    assert sum(f"[{body.id}] succeeded" in text for *_, text in lines) == 1
    MEASUREMENTS.append(f"checkpoints: old nodes exited {seconds_to_exit(lines, task_id)} s after SIGTERM")
