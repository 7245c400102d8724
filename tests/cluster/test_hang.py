"""How systemd handles a worker node whose main process hangs."""

from __future__ import annotations

import time

from celery import Celery

from clusterkit.runtime import client
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster


def main_process(cluster: LabCluster, host: str, name: str) -> int:
    """Return the unit's main PID, or 0 if it has none."""
    return int(cluster.on(host, f"systemctl show --property MainPID --value {name}"))


def test_watchdog_restarts_a_hung_node_and_logs_its_stack(cluster: LabCluster, app: Celery) -> None:
    host = cluster.model.group("workers")[0]
    name = cluster.unit(host, "cpu")
    process = main_process(cluster, host, name)
    cluster.on(host, f"kill -STOP {process}")
    started = time.monotonic()
    sent = [app.send_task("tasks.probes.echo", [number], queue="cpu") for number in range(20)]
    eventually(
        lambda: main_process(cluster, host, name) not in {0, process},
        what="systemd restarted it",
        cluster=cluster,
        every=1,
    )
    assert [client.wait(result, timeout=WAIT_TIMEOUT) for result in sent] == list(range(20))
    took = time.monotonic() - started
    MEASUREMENTS.append(f"main process stopped; systemd restarted it, all tasks done after {took:.0f} s")
    logged = cluster.on(host, f"journalctl --namespace=+clusterkit --output=cat --unit {name}")
    assert "has been unresponsive for" in logged
    assert "most recent call first" in logged
    assert "the watchdog killed worker node cpu" in str(cluster.healthy()["remarks"])


def test_stop_does_not_wait_for_an_unresponsive_node(cluster: LabCluster) -> None:
    """The test keeps sending SIGSTOP, because systemd sends SIGCONT when it stops a unit."""
    host = cluster.model.group("workers")[0]
    name = cluster.unit(host, "cpu")
    process = main_process(cluster, host, name)
    again = f"while kill -STOP {process} 2>/dev/null; do sleep 0.05; done"
    cluster.on(host, f"nohup sh -c '{again}' >/dev/null 2>&1 &")
    started = time.monotonic()
    stopped = cluster.on(host, f"systemctl stop {name}; systemctl is-active {name}", code=None)
    MEASUREMENTS.append(f"stop of a node that does not react: {time.monotonic() - started:.0f} s")
    cluster.on(host, f"systemctl start {name}")
    assert stopped.strip() in {"inactive", "failed"}
    cluster.healthy()
