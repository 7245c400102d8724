"""Worker nodes whose main process stands still, under systemd."""

from __future__ import annotations

import time

import pytest
from celery import Celery
from harness import WAIT_TIMEOUT, eventually
from labcluster import MEASUREMENTS, LabCluster

from clusterkit.runtime import client


def unit(cluster: LabCluster, host: str, node: str) -> str:
    """The unit of the worker node's slot that runs."""
    units = f"systemctl list-units --state active --plain --no-legend 'clusterkit-worker-{node}*'"
    return next(word for word in cluster.on(host, units).split() if word.endswith(".service"))


def main_process(cluster: LabCluster, host: str, name: str) -> int:
    """The main process of a unit; 0 while it has none."""
    return int(cluster.on(host, f"systemctl show --property MainPID --value {name}"))


@pytest.mark.parametrize(
    "node", ["cpu", pytest.param("io", marks=pytest.mark.long)], ids=["prefork", "gevent"]
)
def test_a_node_that_stands_still_is_ended_and_says_where_it_stood(
    cluster: LabCluster, app: Celery, node: str
) -> None:
    host = cluster.model.group("workers")[0]
    name = unit(cluster, host, node)
    process = main_process(cluster, host, name)
    cluster.on(host, f"kill -STOP {process}")
    began = time.monotonic()
    sent = [app.send_task("tasks.probes.echo", [number], queue=node) for number in range(20)]
    eventually(
        lambda: main_process(cluster, host, name) not in {0, process},
        what="systemd started it anew",
        cluster=cluster,
        every=1,
    )
    assert [client.wait(result, timeout=WAIT_TIMEOUT) for result in sent] == list(range(20))
    took = time.monotonic() - began
    MEASUREMENTS.append(
        f"{node}: main process stopped; systemd started it anew, all tasks done after {took:.0f} s"
    )
    logged = cluster.on(host, f"journalctl --namespace=+clusterkit --output=cat --unit {name}")
    assert "Watchdog timeout" in logged
    assert "most recent call first" in logged
    cluster.healthy()


def test_a_stop_does_not_wait_for_a_node_that_does_not_react(cluster: LabCluster) -> None:
    """A stopped process is woken by systemd before it is ended; this one is stopped again and again."""
    host = cluster.model.group("workers")[0]
    name = unit(cluster, host, "cpu")
    process = main_process(cluster, host, name)
    again = f"while kill -STOP {process} 2>/dev/null; do sleep 0.05; done"
    cluster.on(host, f"nohup sh -c '{again}' >/dev/null 2>&1 &")
    began = time.monotonic()
    stopped = cluster.on(host, f"systemctl stop {name}; systemctl is-active {name}", code=None)
    MEASUREMENTS.append(f"stop of a node that does not react: {time.monotonic() - began:.0f} s")
    cluster.on(host, f"systemctl start {name}")
    assert stopped.strip() in {"inactive", "failed"}
    cluster.healthy()
