"""Two monitors serve Prometheus, and alert Slack and a mailbox with the deployed files and their real times.

`component/ops/remote/test_alertmanager.py` has the details. With `TEST_LAB`, the lab is kept between runs.
"""

from __future__ import annotations

import contextlib
import json
import ssl
import time
from collections.abc import Iterator
from typing import Any

import httpx
import pytest
import yaml

from clusterkit.ops.config import urls
from clusterkit.ops.state.credentials import secrets
from tests.support.harness import ROOT, WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import KEPT_LAB, LAB, MEASUREMENTS, LabCluster, needs_docker, new_lab
from tests.support.servers.receivers import Receivers

pytestmark = [pytest.mark.long, pytest.mark.alone]
MONITORS = ("h1", "h2")
NODES = [{"name": "all", "pool": "threads", "queues": ["default", "cpu", "io"], "concurrency": 2}]
#: Seconds in which a living monitor calls the heartbeat: a minute, and its wait for a dead peer.
HEARTBEAT_INTERVAL = 70


@pytest.fixture(scope="module")
def lab() -> Iterator[LabCluster]:
    needs_docker()
    with contextlib.ExitStack() as stack:
        if KEPT_LAB:
            lab = LabCluster(KEPT_LAB, ROOT / "deploy" / "clusters" / KEPT_LAB)
            if not lab.variables.exists():
                lab.create_hosts(2)
        else:
            lab = stack.enter_context(new_lab(f"{LAB}-told", 2))
        file = lab.directory / "hosts.yml"
        file.write_text(file.read_text().replace("monitors: {hosts: {h2", "monitors: {hosts: {h1: {}, h2"))
        yield lab


@pytest.fixture(scope="module")
def receivers(lab: LabCluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Receivers]:
    """The receivers of the deployed lab."""
    with contextlib.closing(Receivers(lab.gateway, tmp_path_factory.mktemp("mail"))) as servers:
        certificate = servers.certificate.read_text()
        trust = f"mkdir -p /etc/ssl/certs; cat >/etc/ssl/certs/mail.pem <<'END'\n{certificate}END"
        for host in MONITORS:
            lab.on(host, trust)
            lab.on(host, "systemctl try-restart clusterkit-alertmanager", code=None)  # it reads them once
        configure(lab, servers.settings())
        lab.make("cluster-up", "FORCE=1")  # a kept lab may run a commit that has been rebased since
        yield servers


def configure(lab: LabCluster, alerts: dict[str, Any]) -> None:
    settings = yaml.safe_load(lab.variables.read_text())
    lab.variables.write_text(
        yaml.safe_dump(settings | {"worker_nodes": NODES, "prometheus": True, "alerts": alerts})
    )


def page(lab: LabCluster, url: str) -> str:
    login = ("admin", secrets.of(lab.model).flower["admin"])
    trusted = ssl.create_default_context(cafile=lab.model.state_dir / "ca.pem")
    return (
        httpx.get(url, auth=login, verify=trusted, trust_env=False, timeout=WAIT_TIMEOUT)
        .raise_for_status()
        .text
    )


@pytest.fixture(scope="module")
def browser(lab: LabCluster, receivers: Receivers) -> Iterator[httpx.Client]:
    """An HTTP client with the login of Flower's `viewer` user."""
    login = ("viewer", secrets.of(lab.model).flower["viewer"])
    trusted = ssl.create_default_context(cafile=lab.model.state_dir / "ca.pem")
    with httpx.Client(verify=trusted, trust_env=False, follow_redirects=True, auth=login) as client:
        yield client


def errors(lab: LabCluster, code: int) -> dict[tuple[str, str], str]:
    """Run `clusterkit alerts test`, and return (receiver, monitor) -> the error."""
    outcomes = json.loads(lab.make("alerts-test", "JSON=1", code=code).stdout)
    return {(outcome["receiver"], outcome["monitor"]): outcome["error"] for outcome in outcomes}


def test_prometheus_requires_a_flower_login(lab: LabCluster, browser: httpx.Client) -> None:
    page = urls.pages(lab.model)["metrics"]
    assert browser.get(page).status_code == 200
    assert browser.get(page, auth=("viewer", "wrong")).status_code == 401
    assert browser.post(f"{page}-/quit").status_code == 403
    listening = lab.on("h2", "ss -Hlnt 'sport = 9090 or sport = 9093' | awk '{print $4}'").split()
    assert sorted(listening) == ["127.0.0.1:9090", "127.0.0.1:9093"]


def test_monitors_share_the_audit_and_both_refuse_a_replaced_password(
    lab: LabCluster, browser: httpx.Client
) -> None:
    model = lab.model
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
    lab.make("login-rotate", "NAME=admin")
    new = "admin", secrets.of(lab.model).flower["admin"]
    for url in (first, second):
        assert [browser.get(f"{url}audit", auth=login).status_code for login in (old, new)] == [401, 200]


@pytest.mark.usefixtures("receivers")
def test_second_run_changes_nothing(lab: LabCluster) -> None:
    assert lab.up()["changes"] == 0
    lab.healthy()


def test_the_test_passes_through_each_monitor(lab: LabCluster, receivers: Receivers) -> None:
    names = ("slack", "mail", "oncall", "heartbeat")
    assert errors(lab, 0) == {(name, host): "" for name in names for host in MONITORS}
    for host in MONITORS:
        title = f"[FIRING] {lab.name}: this is a test of the alerts from {host}"
        assert receivers.in_slack(title)
        assert title in [mail["Subject"] for mail in receivers.mails]
    assert "this is a test" in lab.make("alerts-list").stdout


def test_invalid_receivers_change_nothing(lab: LabCluster, receivers: Receivers) -> None:
    read = "cat /opt/clusterkit/alertmanager/alertmanager.yml /opt/clusterkit/rabbitmq/rabbitmq.conf"
    before = lab.on("h1", read)
    configure(lab, receivers.settings() | {"slack": {"command": "echo ht_tp://hunter2/x"}})
    try:
        refused = lab.make("cluster-up", code=5)
    finally:
        configure(lab, receivers.settings())
    assert "no service was changed; Alertmanager refuses" in " ".join(refused.stderr.split())
    assert "hunter2" not in refused.stdout + refused.stderr
    assert lab.on("h1", read) == before


def test_a_fault_and_its_resolution_arrive_once(lab: LabCluster, receivers: Receivers) -> None:
    def counted() -> bool:
        # Prometheus detects an increase only if it has scraped the counter before.
        query = "prometheus/api/v1/query?query=clusterkit_dead_letters_total"
        return all('"rejected"' in page(lab, urls.flower(lab.model, host) + query) for host in MONITORS)

    eventually(counted, what="each Prometheus has the counter", cluster=lab, every=2)
    fault, started = f"{lab.name}: tasks from queue cpu were dead-lettered", time.time()
    lab.producer().send_task("tasks.nobody.knows", queue="cpu")
    (fired,) = eventually(lambda: receivers.in_slack(f"[FIRING] {fault}"), what="the alert", every=1)
    arrived = time.time()
    assert "tasks.nobody.knows" in page(lab, fired["title_link"])
    lab.make("failed-drop", "DEAD=1", "ALL=yes", "YES=yes")
    eventually(lambda: receivers.in_slack(f"[RESOLVED] {fault}"), what="the resolution", every=1)
    MEASUREMENTS.append(
        f"alert after {arrived - started:.0f} s, resolution {time.time() - arrived:.0f} s later"
    )
    calls = len(receivers.heartbeats)
    eventually(lambda: len(receivers.heartbeats) > calls, what="a repetition would have arrived", every=1)
    titles = [f"[FIRING] {fault}", f"[RESOLVED] {fault}"]
    assert [message["title"] for message in receivers.in_slack(fault)] == titles
    assert [mail["Subject"] for mail in receivers.mails if fault in mail["Subject"]] == titles
    assert not [event for event in receivers.pagerduty if fault in str(event)], "it takes only pages"


@pytest.mark.usefixtures("receivers")
@pytest.mark.parametrize("service", ["prometheus", "alertmanager"])
def test_reports_a_frozen_monitoring_service(lab: LabCluster, service: str) -> None:
    host = lab.model.group("monitors")[0]
    with lab.frozen(host, service):
        lab.wait_for_problems(f"service {service} on {host} runs, but")
    lab.healthy()


def test_the_heartbeat_survives_one_monitor_but_not_both(lab: LabCluster, receivers: Receivers) -> None:
    hosts, calls = {lab.model.listen_address(host): host for host in MONITORS}, len(receivers.heartbeats)
    eventually(lambda: receivers.heartbeats[calls:], what="a heartbeat", every=1)
    sender = hosts.pop(receivers.heartbeats[-1])
    ((address, standby),) = hosts.items()
    with lab.stopped(sender):
        calls, killed = len(receivers.heartbeats), time.time()
        eventually(lambda: address in receivers.heartbeats[calls:], what="the standby calls", every=1)
        MEASUREMENTS.append(f"the standby called the heartbeat {time.time() - killed:.0f} s after the kill")
        with lab.stopped(standby):
            calls, killed = len(receivers.heartbeats), time.time()
            eventually(lambda: time.time() > killed + HEARTBEAT_INTERVAL, what="a call is overdue", every=1)
            assert not receivers.heartbeats[calls:]
    lab.healthy()


def test_a_wrong_url_and_password_are_named(lab: LabCluster, receivers: Receivers) -> None:
    configure(lab, receivers.settings(slack_path="/services/hunter2wrong", password="hunter2wrong"))
    lab.up()
    failures = {key: error for key, error in errors(lab, 7).items() if error}
    assert failures.keys() == {(name, host) for name in ("slack", "mail") for host in MONITORS}
    assert "no_service" in failures["slack", "h1"]
    assert "535" in failures["mail", "h2"]
    assert "hunter2" not in str(failures)
    problem = "an alert did not reach the receiver slack"
    lab.wait_for_problems(problem)
    overview = urls.flower(lab.model, "h1")
    eventually(lambda: problem in page(lab, overview), what="the Overview reports it", every=2)
    lab.on("h2", "systemctl stop clusterkit-metrics")
    try:
        errors(lab, 7)  # the status reports only recent failures
        eventually(
            lambda: all(text in str(lab.status()["problems"]) for text in ("service metrics on h2", problem)),
            what="a stopped service does not hide the receiver",
        )
    finally:
        lab.on("h2", "systemctl start clusterkit-metrics")
