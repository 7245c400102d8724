"""`clusterkit cluster doctor` on a live cluster: no problem when healthy, and one for each misconfiguration.

Faults that take long to cause are tested in tests/unit/ops/health/doctor/, with recorded responses.
"""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

import amqp
import pytest

from clusterkit.ops.operations import schedule
from clusterkit.ops.operations.schedule import ScheduleEntry
from clusterkit.ops.remote.replies import listening
from clusterkit.ops.remote.session import operator_app
from clusterkit.runtime.contract.schedule_keys import PREFIX
from tests.support.harness import WAIT_TIMEOUT, eventually

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from celery import Celery

    from tests.support.harness import LocalCluster

#: A schedule entry for a task that no longer exists. It is never due.
ENTRY = {"name": "old", "task": "shop.gone", "args": [], "kwargs": {}, "options": {}, "enabled": True}
POLICY = {
    "name": "ours",
    "pattern": "^cpu$",
    "apply-to": "queues",
    "priority": 9,
    "definition": {"max-length": 5000},
}
USER = {"name": "visitor", "password_hash": "", "tags": []}
#: Renames the node `io`, and changes the time limit of the others.
CHANGED = [
    {"name": "default", "queues": ["default"], "time_limit": 600},
    {"name": "cpu", "queues": ["cpu"], "time_limit": 600},
    {"name": "files", "queues": ["io"]},
]


@pytest.fixture
def misconfigured(cluster: LocalCluster, writable: Path) -> Iterator[LocalCluster]:
    """The cluster with manual changes, and with inventory changes that are not deployed."""
    inventory = cluster.variables.read_text()
    app = operator_app(cluster.model)
    store = app.backend.client
    no_directory = writable / "a-file"
    no_directory.touch()
    broker = cluster.administrator()
    try:
        broker.add_definitions({"policies": [POLICY | {"vhost": broker.vhost}], "users": [USER]})
        schedule.write(store, [ScheduleEntry("old", {"definition": json.dumps(ENTRY)}, None)])
        store.config_set("maxmemory-policy", "volatile-lru")
        limit(app, 90_000)
        cluster.settings(worker_nodes=CHANGED, writable=[str(no_directory)])
        # The doctor finds the nodes in the broker's statistics, which update every 5 s.
        eventually(lambda: len(listening(broker.queues())) == 3, what="the broker lists the nodes", every=0.5)
        yield cluster
    finally:
        cluster.variables.write_text(inventory)
        limit(app, None)
        store.config_set("maxmemory-policy", "noeviction")
        store.delete(f"{PREFIX}old")
        broker.remove_policy("ours")
        broker.remove_user("visitor")


def limit(app: Celery, seconds: int | None) -> None:
    """Set a task's time limit on all three worker nodes, until they restart."""
    answers = app.control.time_limit(
        "tasks.probes.echo", hard=seconds, reply=True, timeout=WAIT_TIMEOUT, limit=3
    )
    assert len(answers) == 3


def findings(cluster: LocalCluster, code: int = 0) -> list[dict[str, Any]]:
    report = json.loads(cluster.make("cluster-doctor", "JSON=1", code=code).stdout)
    varying = {"advisories-outdated", "node-not-checked"}  # with the date, and with the machine's load
    return [finding for finding in report["findings"] if finding["rule"] not in varying]


@pytest.mark.gate
def test_doctor_finds_only_the_advisories_of_the_pinned_servers_on_a_healthy_cluster(
    cluster: LocalCluster,
) -> None:
    found = findings(cluster)
    assert [(finding["rule"], finding["severity"], finding["what"]) for finding in found] == [
        ("server-vulnerable", "note", f"{server} has known vulnerabilities")
        for server in ("RabbitMQ 4.2.5", "Valkey 9.1.0")
    ]
    assert "CVE-2026-66079" in found[0]["seen"]


def test_doctor_reports_large_tasks_that_have_finished_behind_a_running_one(cluster: LocalCluster) -> None:
    def sizes() -> list[str]:
        return [finding["seen"] for finding in findings(cluster) if finding["rule"] == "queue-fills-disk"]

    with operator_app(cluster.model).connection_for_write() as connection:
        channel = connection.default_channel
        channel.queue_declare("large", durable=True, auto_delete=False, arguments={"x-queue-type": "quorum"})
        try:
            for number in range(3_000):
                channel.basic_publish_confirm(amqp.Message(b"x" * 300_000), "", "large")
                message = channel.basic_get("large")
                if number:  # the first stays unacknowledged, like a long task
                    channel.basic_ack(message.delivery_tag)
            (seen,) = eventually(sizes, what="the doctor reports the queue", every=1)
        finally:
            channel.queue_delete("large")
    assert re.search(r"[3-9]\d\d MB of finished tasks", seen)


def test_doctor_reports_each_misconfiguration(misconfigured: LocalCluster) -> None:
    found = findings(misconfigured, code=7)
    assert {finding["rule"] for finding in found} == {
        "foreign-permissions",
        "preflight-fails",
        "schedule-target-missing",
        "server-vulnerable",
        "settings-not-applied",
        "time-limit-too-long",
        "unknown-node",
        "unsafe-server",
    }
    assert [finding["seen"] for finding in found if finding["rule"] == "unsafe-server"] == [
        "policies: refused",
        "no-eviction: refused",
    ]
    assert all(finding[key] for finding in found for key in ("what", "seen", "source", "fix"))
