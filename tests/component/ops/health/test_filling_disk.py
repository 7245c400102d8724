"""What keeps a real quorum queue from truncating its log is named, and is removed."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import amqp
import pytest
from kombu import Connection

from clusterkit.ops.config.topology import DELAY_EXCHANGE, EXCHANGE
from clusterkit.ops.health import facts
from clusterkit.ops.health.doctor import broker, doctor
from clusterkit.ops.queues import removal
from clusterkit.ops.remote import management, session
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.core.store import node_reports
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor import observe, queue_watch
from clusterkit.runtime.monitor.catalogue import Facts, Finding, diagnose
from tests.support.clusters.livecluster import LiveCluster
from tests.support.clusters.workers import ENTRY
from tests.support.harness import ENVIRONMENT, PIDBOX, WAIT_TIMEOUT, eventually

#: RabbitMQ truncates a log after 4,096 entries at the earliest.
MESSAGES = 10_000
APP = """
import pathlib, time, celery

app = celery.Celery("shop")

@app.task(bind=True)
def export(task):
    if task.request.delivery_info["redelivered"]:
        return "again"
    pathlib.Path("started").touch()
    while True:
        time.sleep(0.1)

@app.task
def quick():
    pass
"""


@pytest.fixture
def channel(live: LiveCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    if tuple(map(int, live.shared.version.split(".")[:2])) >= (4, 3):
        pytest.skip("RabbitMQ 4.3 compacts its logs")
    monkeypatch.setattr(broker, "_LONG_LOG", MESSAGES - 100)
    monkeypatch.setattr(facts, "_TIMEOUT", WAIT_TIMEOUT)
    monkeypatch.setattr(management, "_TIMEOUT", WAIT_TIMEOUT)
    # By default, py-amqp drops the connection when the broker's flow control stops reading for one second.
    options = {"socket_settings": {socket.TCP_USER_TIMEOUT: 0}}
    with Connection(live.file("operator").broker_url, transport_options=options) as connection:
        yield connection.default_channel


def pass_messages(channel: Any, exchange: str, key: str, queue: str) -> None:
    """Publish `MESSAGES` messages, and remove them when they have reached ``queue``."""
    for _ in range(MESSAGES):
        channel.basic_publish(amqp.Message(b"x"), exchange, key)
    # Dead-lettering is at least once.
    eventually(
        lambda: channel.queue_declare(queue, passive=True).message_count >= MESSAGES, what="they arrive"
    )
    channel.queue_purge(queue)


def finding_with(live: LiveCluster, text: str) -> Finding:
    def findings() -> list[Finding]:
        try:
            collected = doctor.collect(live.model, dict, dict)
        except ClusterUnreachableError as error:
            # The export of all definitions can fail while another test file deletes its virtual host.
            print(error)  # noqa: T201 - pytest shows it for a failure
            return []
        return [
            item for item in doctor.judge(collected) if text in item.seen and item.rule == "queue-fills-disk"
        ]

    matches: list[Finding] = eventually(findings, what=f"the doctor reports {text}", every=1)
    return matches[0]


def wait_until_truncated(live: LiveCluster, queue: str) -> None:
    api = live.administrator()
    eventually(lambda: api.log_length(queue) in range(MESSAGES), what="the log is truncated", every=1)


@contextlib.contextmanager
def hanging(live: LiveCluster, folder: Path, pool: str) -> Iterator[Any]:
    """Start a worker with two slots, and yield the result of a task whose first run never ends."""
    (folder / "shop.py").write_text(APP)
    variables = {"CLUSTERKIT_APP": "shop:app", CONFIG_VARIABLE: str(live.home / "worker" / "cluster.json")}
    command = [
        sys.executable,
        "-m",
        "celery",
        "--app",
        ENTRY,
        "worker",
        "--without-gossip",
        "--without-mingle",
    ]
    command += ["-Q", "cpu", "-n", "cpu@localhost", "-P", pool, "-c", "2", "--prefetch-multiplier", "1"]
    result = live.producer().send_task("shop.export", queue="cpu")
    with subprocess.Popen(command, cwd=folder, env=ENVIRONMENT | variables, start_new_session=True) as worker:
        try:
            eventually((folder / "started").exists, what="the task runs", needs=[worker])
            yield result
        finally:
            os.killpg(worker.pid, signal.SIGKILL)
    with session.operator_app(live.model).connection_for_write() as connection:
        connection.default_channel.queue_delete(f"cpu@localhost{PIDBOX}")


@pytest.mark.parametrize("pool", ["prefork"])
def test_names_and_requeues_the_long_task_behind_which_a_queue_fills_the_disk(
    live: LiveCluster, channel: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pool: str
) -> None:
    monkeypatch.setattr(queue_watch, "_NORMAL_SIZE", 1)
    monkeypatch.setattr(queue_watch, "_LONG_RUN", 1)
    real, disk = live.exporters_broker(), {"disk_free": 10**9, "disk_free_limit": 1_000}
    nodes = (SimpleNamespace(name="rabbit", usage=disk),)
    broker = SimpleNamespace(vhost=real.vhost, queues=real.queues, query=real.query, nodes=lambda: nodes)

    def findings() -> list[Finding]:
        live.producer().send_task("shop.quick", queue="cpu")
        watch.check()
        return diagnose(Facts(*observe.of_store(store)))

    def is_reported() -> bool:
        return any(report.pinning for report in node_reports.read(store).values())

    with hanging(live, tmp_path, pool) as result, store_client(live.file("flower"), retry_for=0) as store:
        watch = queue_watch.QueueWatch(store, broker)
        session.operator_app(live.model).control.cancel_consumer(
            "cpu", reply=True, limit=1, timeout=WAIT_TIMEOUT
        )
        pass_messages(channel, EXCHANGE, "cpu", "cpu")
        finding = finding_with(live, f"shop.export[{result.id}]")
        assert finding.what.startswith("queue cpu ")
        assert finding.seen.endswith("on cpu@localhost")

        session.operator_app(live.model).control.add_consumer(
            "cpu", reply=True, limit=1, timeout=WAIT_TIMEOUT
        )
        eventually(is_reported, what="the node reports the task", every=0.5)
        assert findings() == []
        disk["disk_free"] = 1_001
        (finding,) = eventually(findings, what="the status names the task", every=1)
        assert finding.id == "task-fills-disk"
        assert finding.what.startswith(f"task shop.export[{result.id}] has run for ")
        eventually(lambda: watch.check() or result.successful(), what="the task runs again", every=1)
        assert result.get() == "again"
        wait_until_truncated(live, "cpu")
        eventually(lambda: not findings(), what="the problem ends", every=1)


def test_names_the_deleted_queue_behind_which_a_delay_queue_fills_the_disk(
    live: LiveCluster, channel: Any
) -> None:
    delay_queue, one_second = "celery_delayed_0", "0." * 27 + "1."
    channel.exchange_bind(EXCHANGE, DELAY_EXCHANGE, "#.gone")  # what a deleted queue leaves
    channel.basic_publish(amqp.Message(b"x"), delay_queue, f"{one_second}gone")
    pass_messages(channel, delay_queue, f"{one_second}io", "io")
    finding = finding_with(live, "the deleted queue gone")
    assert finding.what.startswith(f"queue {delay_queue} ")
    assert finding.fix == live.model.command("queue remove", "gone", "--to", "default")
    removal.remove(live.model, "gone", "default", print)
    assert len(live.take("default", 1)) == 1
    wait_until_truncated(live, delay_queue)
