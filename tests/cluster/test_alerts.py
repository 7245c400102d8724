"""Alerts reach a web hook while something is wrong, and when it is over: on hosts, with two monitors.

What the hosts log reaches a collector.
"""

from __future__ import annotations

import json
import ssl
from collections.abc import Iterator

import httpx
import pytest
from harness import ROOT, WAIT_TIMEOUT, eventually
from labcluster import LAB, LabCluster, needs_docker
from otlp import Collector, collecting
from webhook import Hook

from clusterkit.ops.config import urls
from clusterkit.ops.state import secrets
from clusterkit.runtime import client

pytestmark = pytest.mark.long
NAME = f"{LAB}-alerts"
#: Seconds for the alert that takes longest, and for the message that says that it is over: both take minutes
#: by design.
LONGEST = 900 + WAIT_TIMEOUT
TASK = "tasks.compute.fibonacci"
SETTINGS = """
prometheus: true
alerts: {{webhook: {{command: echo {url}}}}}
logs: {collector}
"""
#: What each fault is told by; the labels are those of one of its alerts.
EXPECTED: dict[str, dict[str, str]] = {
    "ClusterkitWorkerNodeMissing": {"node": "io@h2"},
    "ClusterkitQueueWithoutConsumer": {"queue": "io"},
    "ClusterkitQueueNearlyFull": {"queue": "io"},
    "ClusterkitDeadLetters": {"queue": "cpu", "reason": "rejected"},
    "ClusterkitTasksFail": {"task": TASK},
    "ClusterkitSchedulerMissing": {},
    "ClusterkitBrokerAlarm": {"resource": "memory"},
}
WATERMARK = "/opt/clusterkit/bin/rabbitmqctl set_vm_memory_high_watermark"
#: What runs where that the test stops.
STOPPED = {"h1": "clusterkit-scheduler", "h2": "clusterkit-scheduler clusterkit-worker-io"}


@pytest.fixture(scope="module")
def lab() -> Iterator[LabCluster]:
    """Two blank hosts, which both are to watch the cluster: one has the broker, one the worker nodes."""
    needs_docker()
    lab = LabCluster(NAME, ROOT / "deploy" / "clusters" / NAME)
    lab.lab("lab-down")
    lab.lab("lab-up", "HOSTS=2")
    file = lab.directory / "hosts.yml"
    file.write_text(file.read_text().replace("monitors: {hosts: {", "monitors: {hosts: {h1: {}, "))
    yield lab
    lab.lab("lab-down")


@pytest.fixture(scope="module")
def hook(lab: LabCluster) -> Iterator[Hook]:
    """A web hook."""
    hook = Hook(lab, EXPECTED)
    yield hook
    hook.server.shutdown()


@pytest.fixture(scope="module")
def collector(lab: LabCluster) -> Iterator[tuple[Collector, str]]:
    """A collector of logs, and its URL."""
    with collecting(address=lab.gateway) as found:
        yield found


@pytest.fixture(scope="module")
def watched(lab: LabCluster, hook: Hook, collector: tuple[Collector, str]) -> LabCluster:
    """A cluster that tells the web hook of its alerts, and the collector what it logs."""
    settings = lab.variables.read_text().replace("  io: {}", "  io: {max_length: 10}")
    lab.variables.write_text(settings + SETTINGS.format(url=hook.url, collector=collector[1]))
    lab.make("cluster-up")
    return lab


@pytest.fixture(scope="module")
def browser(watched: LabCluster) -> Iterator[httpx.Client]:
    """Somebody who knows Flower's password for viewers."""
    login = ("viewer", secrets.of(watched.model).flower["viewer"])
    trusted = ssl.create_default_context(cafile=watched.model.state_dir / "ca.pem")
    with httpx.Client(verify=trusted, trust_env=False, follow_redirects=True, auth=login) as client:
        yield client


def test_prometheus_is_for_flowers_users_alone(watched: LabCluster, browser: httpx.Client) -> None:
    page = urls.pages(watched.model)["metrics"]
    assert browser.get(page).status_code == 200
    assert browser.get(page, auth=("viewer", "wrong")).status_code == 401
    assert browser.post(f"{page}-/quit").status_code == 403
    listening = watched.on("h2", "ss -Hlnt 'sport = 9090 or sport = 9093' | awk '{print $4}'").split()
    assert sorted(listening) == ["127.0.0.1:9090", "127.0.0.1:9093"]


def test_alertmanagers_know_each_other(watched: LabCluster) -> None:
    ask = "python3 -c 'from urllib.request import urlopen; print(urlopen(\"{url}\").read().decode())'"

    def know() -> bool:
        said = watched.on("h2", ask.format(url="http://127.0.0.1:9093/api/v2/status"))
        return len(json.loads(said)["cluster"]["peers"]) == 2

    eventually(know, what="each knows the other", cluster=watched, every=1)


def test_a_second_run_changes_nothing(watched: LabCluster) -> None:
    assert watched.up()["changes"] == 0
    watched.healthy()


def test_a_collector_gets_what_is_logged_also_while_it_was_away(
    watched: LabCluster, collector: tuple[Collector, str]
) -> None:
    found, _ = collector
    found.answer = 503
    app = client.connect(path=watched.model.state_dir / "client.json", timeout=WAIT_TIMEOUT)
    result = app.send_task(TASK, (1,), queue="cpu")
    client.wait(result, timeout=WAIT_TIMEOUT)
    eventually(
        lambda: "is not accepting logs" in str(watched.status()["remarks"]),
        what="the status says that the collector takes none",
        cluster=watched,
        every=2,
    )
    found.answer = 200

    def about_the_task() -> list[dict[str, str | int]]:
        return [entry for entry in found.logs if entry.get("task_id") == result.id]

    eventually(lambda: len(about_the_task()) > 1, what="what was logged follows", cluster=watched, every=2)
    entry = about_the_task()[0]
    assert {
        "task": TASK,
        "service.name": "cpu",
        "host.name": "h2",
        "service.namespace": NAME,
    }.items() <= entry.items()
    assert {"rabbitmq", "valkey"} <= {entry["service.name"] for entry in found.logs}


def test_each_fault_is_told_and_when_it_is_over(
    watched: LabCluster, hook: Hook, browser: httpx.Client
) -> None:
    app = client.connect(path=watched.model.state_dir / "client.json", timeout=WAIT_TIMEOUT)
    app.conf.clusterkit_publish_deadline = WAIT_TIMEOUT  # the broker's alarm may last a moment after the mend

    def counted() -> bool:
        # One that has never seen a counter at 0 does not see it grow.
        query = {"query": f'clusterkit_tasks_failed_total{{node="cpu@h2",task="{TASK}"}}'}
        asked = [f"https://{host.address}/prometheus/api/v1/query" for host in watched.model.hosts.values()]
        return all(browser.get(url, params=query).json()["data"]["result"] for url in asked)

    eventually(counted, what="each Prometheus has the node's counters", cluster=watched, every=2)

    def cause() -> None:
        for host, services in STOPPED.items():
            watched.on(host, f"systemctl stop {services}")
        for _ in range(10):
            app.send_task(TASK, (-1,), queue="cpu")
        for _ in range(9):
            app.send_task(TASK, (1,), queue="io")
        app.send_task("tasks.nobody.knows", queue="cpu")
        watched.on("h1", f"{WATERMARK} 0.00001")

    def mend() -> None:
        watched.on("h1", f"{WATERMARK} 0.4")
        for host, services in STOPPED.items():
            watched.on(host, f"systemctl start {services}")
        for _ in range(60):
            app.send_task(TASK, (1,), queue="cpu")
        watched.make("dlq-drop", "ALL=yes", "YES=yes")

    hook.assert_notifies(cause, mend, within=LONGEST)
