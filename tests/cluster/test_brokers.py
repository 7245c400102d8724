"""Brokers restart one by one without losing a task, and only while the others are healthy."""

from __future__ import annotations

import re
import subprocess
import time

import pytest
from celery import Celery
from celery.result import AsyncResult

from clusterkit.runtime import client
from tests.support.commands.maketargets import MAKE
from tests.support.harness import ENVIRONMENT, ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import MEASUREMENTS, LabCluster

CTL = "/opt/clusterkit/bin/rabbitmqctl"


def publish_during(
    cluster: LabCluster, app: Celery, target: str, *variables: str
) -> tuple[list[AsyncResult], float]:
    """Publish numbered tasks while a make target runs. Return the results and the slowest publish time."""
    running = subprocess.Popen(
        [*MAKE, target, f"CLUSTER={cluster.directory}", *variables],
        cwd=ROOT,
        env=ENVIRONMENT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    sent: list[AsyncResult] = []
    longest = 0.0
    while running.poll() is None:
        started = time.monotonic()
        sent.append(app.send_task("tasks.probes.echo", [len(sent)], queue="io"))
        longest = max(longest, time.monotonic() - started)
        time.sleep(0.1)  # leave CPU time for the command under test
    assert running.stdout
    assert running.returncode == 0, running.stdout.read()
    return sent, longest


def test_rolling_broker_restart_loses_no_confirmed_task(cluster: LabCluster, app: Celery) -> None:
    before = cluster.broker_pids()
    sent, longest = publish_during(cluster, app, "broker-restart")
    assert [client.wait(result, timeout=WAIT_TIMEOUT) for result in sent] == list(range(len(sent)))
    after = cluster.broker_pids()
    assert all(after[host] != before[host] for host in before)
    MEASUREMENTS.append(
        f"brokers restarted: {len(sent)} tasks confirmed, 0 lost, longest publish {longest:.1f} s"
    )


@pytest.mark.gate
def test_hosts_resume_the_forwarding_of_delayed_tasks(cluster: LabCluster, app: Celery) -> None:
    """Two quick elections leave a queue in this state, but only rarely."""

    def count(expression: str) -> int:
        """Evaluate ``expression`` for each forwarding process P of each broker Node, and count them."""
        children = "supervisor:which_children({rabbit_fifo_dlx_sup, Node})"
        each = f"length([{expression} || Node <- rabbit_nodes:list_members(), {{_, P, _, _}} <- {children}])."
        return int(cluster.on("h1", f"{CTL} --quiet eval '{each}'"))

    cluster.healthy()
    before = cluster.broker_pids()
    stopped = count("supervisor:terminate_child({rabbit_fifo_dlx_sup, Node}, P)")
    assert stopped
    result = app.send_task("tasks.probes.echo", ["ran"], queue="io", countdown=3)
    assert client.wait(result, timeout=WAIT_TIMEOUT) == "ran"
    eventually(lambda: count("P") >= stopped, what="the idle queues resume too", cluster=cluster, every=2)
    assert cluster.broker_pids() == before


@pytest.mark.long
def test_refuses_broker_restart_while_another_broker_is_down_or_in_alarm(cluster: LabCluster) -> None:
    before = cluster.broker_pids()
    ctl = f"{CTL} set_vm_memory_high_watermark"
    try:
        cluster.on("h3", f"{ctl} 0.00001")
        eventually(cluster.has_memory_alarm, what="there is an alarm", cluster=cluster)
        alarmed = cluster.make("broker-restart", "TIMEOUT=1", code=5)
    finally:
        cluster.on("h3", f"{ctl} 0.4")
    eventually(lambda: not cluster.has_memory_alarm(), what="the alarm is over", cluster=cluster)
    assert re.search(r"rabbit-\S+@h3\S+: memory alarm, publishers are blocked", alarmed.stderr)
    cluster.on("h2", "systemctl stop clusterkit-rabbitmq")
    try:
        refused = cluster.make("broker-restart", "TIMEOUT=1", code=5)
    finally:
        cluster.on("h2", "systemctl start clusterkit-rabbitmq")
    assert re.search(r"rabbit-\S+@h2\S+ is not running \(clusterkit up", refused.stderr)
    cluster.healthy()
    after = cluster.broker_pids()
    assert {host for host in before if before[host] != after[host]} == {"h2"}


@pytest.mark.long
def test_partitioned_broker_rejoins_automatically(cluster: LabCluster) -> None:
    """RabbitMQ 4.0 stays partitioned forever after a disconnection too short for it to detect."""
    before = cluster.broker_pids()
    blip = "[erlang:disconnect_node(N) || N <- nodes()]."
    cluster.on("h3", f"{CTL} eval '{blip}'")
    eventually(
        lambda: cluster.broker_pids()["h3"] not in {before["h3"], 0},
        every=2,
        what="the node has been restarted",
    )
    cluster.healthy()
    log = cluster.on("h3", "journalctl --no-pager --quiet --boot --unit clusterkit-rabbitmq-heal")
    assert "still partitioned from rabbit-" in log
    after = cluster.broker_pids()
    assert {host for host in before if before[host] != after[host]} == {"h3"}
