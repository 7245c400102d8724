"""Status, doctor and preflight report a damaged cluster, and say how to repair it."""

from __future__ import annotations

import contextlib
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import PATIENCE, eventually
from labcluster import LabCluster

from clusterkit.ops.doctor import facts
from clusterkit.ops.live import session
from clusterkit.ops.queues import transport
from clusterkit.runtime.errors import ClusterUnreachableError


@contextlib.contextmanager
def full_tmpfs(cluster: LabCluster, host: str, path: str, *, free_kib: int) -> Iterator[None]:
    """Mount a full tmpfs of 1 MiB over ``path``: the host's own disk is shared with this machine."""
    cluster.on(host, f"mount -t tmpfs -o size=1m full {path}")
    try:
        cluster.on(host, f"head --bytes={1024 - free_kib}K /dev/zero >{path}/ballast")
        yield
    finally:
        cluster.on(host, f"umount --lazy {path}")


def printed(done: subprocess.CompletedProcess[str]) -> str:
    return " ".join((done.stdout + done.stderr).split())


def test_a_full_disk_is_reported_without_a_traceback(cluster: LabCluster) -> None:
    host = cluster.model.group("workers")[0]
    # With 0 bytes Python would fall back to /var/tmp, which is on the same disk on most real hosts.
    with full_tmpfs(cluster, host, "/tmp", free_kib=4):  # noqa: S108 - on the lab's host
        problems = cluster.status()["problems"]
        preflight = printed(cluster.make("cluster-preflight", code=4))  # the doctor runs it too
    assert any(f"the disk of {host} is full (/tmp has 0 MB free)" in one for one in problems), problems
    assert f"{host}: the disk is full" in preflight
    assert "Traceback" not in preflight


def test_a_slow_host_is_not_reported_as_unreachable(cluster: LabCluster) -> None:
    host, slow = cluster.model.group("workers")[0], "/usr/local/bin/systemctl"
    script = (
        '#!/bin/sh\\ncase "$*" in *ActiveEnterTimestamp*) sleep 6;; esac\\nexec /usr/bin/systemctl "$@"\\n'
    )
    cluster.on(host, f"printf '{script}' >{slow} && chmod +x {slow}")
    try:
        services = cluster.status()["services"]
    finally:
        cluster.on(host, f"rm {slow}")
    assert {one["state"] for one in services if one["host"] == host} - {"retiring"} == {"running"}


def test_the_doctor_reports_a_broker_connection_that_fails_mid_query(cluster: LabCluster) -> None:
    # It looks like a worker node that never replies, so the doctor waits for it after each command.
    silent = "silent@test.celery.pidbox"
    with (
        ThreadPoolExecutor(1) as pool,
        session.administrator(cluster.model) as broker,
        transport.connected(cluster.model) as connection,
    ):
        channel = connection.channel()
        channel.queue_declare(silent, exclusive=True)
        channel.queue_bind(silent, "celery.pidbox")
        commands: list[str] = []
        channel.basic_consume(silent, callback=lambda one: commands.append(str(one.body)), no_ack=True)
        eventually(
            lambda: getattr(broker.queues().get(silent), "consumers", 0),
            what="the broker counts the consumer",
            every=0.5,
        )
        asked = pool.submit(facts._ask_cluster, cluster.model, session.operator_app(cluster.model))
        while not asked.done() and not any('"stats"' in command for command in commands):
            with contextlib.suppress(TimeoutError):
                connection.drain_events(timeout=1)
        broker._ask("DELETE", "connections/username/operator", timeout=PATIENCE)
    with pytest.raises(ClusterUnreachableError, match="the connection to the broker failed"):
        asked.result()
