"""Alerts fire and resolve at a webhook on a cluster with two monitor hosts."""

from __future__ import annotations

import json
import ssl
from collections.abc import Iterator

import httpx
import pytest

from clusterkit.ops.config import urls
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime import client
from tests.support.harness import ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import LAB, LabCluster, needs_docker
from tests.support.lab.webhook import Hook

pytestmark = [pytest.mark.long, pytest.mark.alone]
NAME = f"{LAB}-alerts"
#: Seconds to wait for the slowest alert to fire or resolve. Both take minutes by design.
ALERT_TIMEOUT = 900 + WAIT_TIMEOUT
TASK = "tasks.compute.fibonacci"
SETTINGS = """
prometheus: true
alerts: {{webhook: {{command: echo {url}}}}}
"""
#: The expected alerts, each with the labels of one of its instances.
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
#: Host -> services that the test stops.
STOPPED = {"h1": "clusterkit-scheduler", "h2": "clusterkit-scheduler clusterkit-worker-io"}


@pytest.fixture(scope="module")
def lab() -> Iterator[LabCluster]:
    """Two blank hosts, both monitors: one for the broker and one for the worker nodes."""
    needs_docker()
    lab = LabCluster(NAME, ROOT / "deploy" / "clusters" / NAME)
    lab.lab("lab-destroy")
    lab.lab("lab-up", "HOSTS=2")
    file = lab.directory / "hosts.yml"
    file.write_text(file.read_text().replace("monitors: {hosts: {", "monitors: {hosts: {h1: {}, "))
    yield lab
    lab.lab("lab-destroy")


@pytest.fixture(scope="module")
def hook(lab: LabCluster) -> Iterator[Hook]:
    """A webhook that receives the alerts."""
    hook = Hook(lab, EXPECTED)
    yield hook
    hook.server.shutdown()


@pytest.fixture(scope="module")
def monitored(lab: LabCluster, hook: Hook) -> LabCluster:
    """A cluster that sends its alerts to the webhook."""
    settings = lab.variables.read_text().replace("  io: {}", "  io: {max_length: 10}")
    lab.variables.write_text(settings + SETTINGS.format(url=hook.url))
    lab.make("cluster-up")
    return lab


@pytest.fixture(scope="module")
def browser(monitored: LabCluster) -> Iterator[httpx.Client]:
    """An HTTP client with the login of Flower's `viewer` user."""
    login = ("viewer", secrets.of(monitored.model).flower["viewer"])
    trusted = ssl.create_default_context(cafile=monitored.model.state_dir / "ca.pem")
    with httpx.Client(verify=trusted, trust_env=False, follow_redirects=True, auth=login) as client:
        yield client


def test_prometheus_requires_a_flower_login(monitored: LabCluster, browser: httpx.Client) -> None:
    page = urls.pages(monitored.model)["metrics"]
    assert browser.get(page).status_code == 200
    assert browser.get(page, auth=("viewer", "wrong")).status_code == 401
    assert browser.post(f"{page}-/quit").status_code == 403
    listening = monitored.on("h2", "ss -Hlnt 'sport = 9090 or sport = 9093' | awk '{print $4}'").split()
    assert sorted(listening) == ["127.0.0.1:9090", "127.0.0.1:9093"]


def test_monitors_share_the_audit_and_both_refuse_a_replaced_password(
    monitored: LabCluster, browser: httpx.Client
) -> None:
    model = monitored.model
    first, second = (f"https://{host.address}:{model.ports.flower}/" for host in model.hosts.values())
    old = "admin", secrets.of(model).flower["admin"]
    assert browser.get(f"{first}workers", auth=old).headers["Server"].startswith("nginx")
    form = {"queue": "cpu", "reason": "two monitors", "confirmed": "yes", "_xsrf": browser.cookies["_xsrf"]}
    for verb in ("pause", "resume"):
        assert (
            f"Queue cpu is {verb}d."
            in browser.post(f"{first}queues", data=form | {"do": verb}, auth=old).text
        )
    actions = browser.get(f"{second}audit?format=json", auth=old).json()["actions"]
    assert [(action["command"].split()[1], action["outcome"], action["who"]) for action in actions[:2]] == [
        (verb, "done", "admin via Flower on h1") for verb in ("resume", "pause")
    ]
    monitored.make("login-rotate", "NAME=admin")
    new = "admin", secrets.of(monitored.model).flower["admin"]
    for url in (first, second):
        assert [browser.get(f"{url}audit", auth=login).status_code for login in (old, new)] == [401, 200]


def test_alertmanagers_form_a_cluster(monitored: LabCluster) -> None:
    fetch = "python3 -c 'from urllib.request import urlopen; print(urlopen(\"{url}\").read().decode())'"

    def has_two_peers() -> bool:
        output = monitored.on("h2", fetch.format(url="http://127.0.0.1:9093/api/v2/status"))
        return len(json.loads(output)["cluster"]["peers"]) == 2

    eventually(has_two_peers, what="each knows the other", cluster=monitored, every=1)


def test_second_run_changes_nothing(monitored: LabCluster) -> None:
    assert monitored.up()["changes"] == 0
    monitored.healthy()


@pytest.mark.parametrize("service", ["prometheus", "alertmanager"])
def test_reports_a_frozen_monitoring_service(monitored: LabCluster, service: str) -> None:
    host = monitored.model.group("monitors")[0]
    with monitored.frozen(host, service):
        monitored.wait_for_problems(f"service {service} on {host} runs, but")
    monitored.healthy()


def test_each_fault_fires_an_alert_that_resolves_after_the_repair(
    monitored: LabCluster, hook: Hook, browser: httpx.Client
) -> None:
    app = client.connect(path=monitored.model.state_dir / "client.json", timeout=WAIT_TIMEOUT)
    app.conf.clusterkit_publish_deadline = WAIT_TIMEOUT  # the broker's alarm may outlast the repair

    def counted() -> bool:
        # Prometheus detects an increase only if it has scraped the counter at 0.
        query = {"query": f'clusterkit_tasks_failed_total{{node="cpu@h2",task="{TASK}"}}'}
        endpoints = [
            f"https://{host.address}/prometheus/api/v1/query" for host in monitored.model.hosts.values()
        ]
        return all(browser.get(url, params=query).json()["data"]["result"] for url in endpoints)

    eventually(counted, what="each Prometheus has the node's counters", cluster=monitored, every=2)

    def cause() -> None:
        for host, services in STOPPED.items():
            monitored.on(host, f"systemctl stop {services}")
        for _ in range(10):
            app.send_task(TASK, (-1,), queue="cpu")
        for _ in range(9):
            app.send_task(TASK, (1,), queue="io")
        app.send_task("tasks.nobody.knows", queue="cpu")
        monitored.on("h1", f"{WATERMARK} 0.00001")

    def repair() -> None:
        monitored.on("h1", f"{WATERMARK} 0.4")
        for host, services in STOPPED.items():
            monitored.on(host, f"systemctl start {services}")
        for _ in range(60):
            app.send_task(TASK, (1,), queue="cpu")
        monitored.make("failed-drop", "DEAD=1", "ALL=yes", "YES=yes")

    hook.assert_notifies(cause, repair, within=ALERT_TIMEOUT)
