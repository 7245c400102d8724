"""Alerts reach their receivers, through a real Prometheus and Alertmanager with the role's files."""

from __future__ import annotations

import contextlib
import json
import os
import re
import subprocess
import sys
import threading
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import TYPE_CHECKING, Any

import httpx
import pytest
import yaml
from typer.testing import CliRunner

from clusterkit.ops.cli import alerts as cli
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.config import alerts
from clusterkit.ops.config.roles import prometheus as role
from clusterkit.ops.remote import alertmanager
from clusterkit.ops.state.credentials import app_environment, secrets
from clusterkit.ops.state.sharing import host_ssh, shared
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from clusterkit.runtime.monitor.catalogue import Facts, diagnose
from clusterkit.runtime.monitor.receivers import observe
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.servers import prometheus
from tests.support.servers.ports import free_ports
from tests.support.servers.receivers import SLACK_PATH, Receivers

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

    Start = Callable[..., list["Monitor"]]

HOSTS = """\
brokers: {hosts: {h1: {ansible_host: 192.0.2.1}}}
results: {hosts: {h1: }}
workers: {hosts: {h1: , h2: {ansible_host: 192.0.2.2}}}
schedulers: {hosts: {h1: }}
monitors: {hosts: {h1: , h2: }}
"""
#: The times in the role's files -> shorter ones. `tests/cluster/test_receivers.py` runs the real ones.
FASTER = {
    r"(scrape_interval|scrape_timeout|evaluation_interval|for|repeat_interval): \w+": r"\1: 1s",
    r"group_interval: \w+": "group_interval: 1s",
    r"\[1m:10s\]": "[3s:1s]",
    r"(?m)^route:$": "route:\n  group_wait: 1s",
}
FAULT = "test: no scheduler is running"


def on_this_host(port: str, timeout: float) -> list[str]:
    return [finding.what for finding in diagnose(Facts(observe(port, timeout)))]


class Monitor(alertmanager.Monitor):
    """A monitor on loopback, whose log is a file. It starts no service by itself."""

    def __init__(self, cluster: Cluster, host: str) -> None:
        super().__init__(cluster, host, [sys.executable, "-IS", "-c", host_ssh.BOOTSTRAP])
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        entry = role.entries(cluster, secrets.of(cluster), app_environment.load(cluster).alerts)[host]
        self._services = {service["name"]: service["command"] for service in entry["service_set"]["services"]}
        for file in entry["service_set"]["files"]:
            content = file["content"]
            for pattern, replacement in FASTER.items():
                content = re.sub(pattern, replacement, content)
            Path(file["path"]).parent.mkdir(parents=True, exist_ok=True)
            Path(file["path"]).write_text(content)
        self._log = cluster.home / "alertmanager.log"

    def start(self, service: str, *options: str) -> None:
        """Run the role's command, with ``options`` in place of those for the peers' addresses."""
        path, *arguments = self._services[service].split()
        own = [word for word in arguments if not re.match(r"--cluster\.(listen|tls|peer=)", word)]
        with (self.cluster.home / f"{service}.log").open("w") as log:
            command = [prometheus.program(Path(path).name), *own, *options]
            self.processes[service] = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self, *services: str) -> None:
        for service in services:
            self.processes[service].kill()
            self.processes[service].wait()

    def api(self, path: str) -> Any:
        with contextlib.suppress(httpx.HTTPError):
            url = f"http://127.0.0.1:{self.cluster.ports.alertmanager}/api/v2/{path}"
            return httpx.get(url, trust_env=False).json()
        return None

    def firing(self) -> set[str]:
        return {alert["labels"]["alertname"] for alert in self.api("alerts")}

    def log(self, since: float) -> str:
        """Return the whole log, because each test starts its own Alertmanager."""
        return self._log.read_text()


@pytest.fixture
def receivers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Receivers]:
    with contextlib.closing(Receivers("127.0.0.1", tmp_path)) as servers:
        monkeypatch.setenv("SSL_CERT_FILE", str(servers.certificate))
        monkeypatch.setenv("no_proxy", "*")
        monkeypatch.setenv("PATH", f"{Path(prometheus.program('amtool')).parent}:{os.environ['PATH']}")
        yield servers


@pytest.fixture
def start(inventory: Inventory, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """A function that starts the Alertmanagers of ``hosts`` with ``settings`` for `alerts`."""
    monitors: list[Monitor] = []

    def started(settings: dict[str, Any], hosts: tuple[str, ...] = ("h1",)) -> list[Monitor]:
        inventory.hosts(HOSTS if "h2" in hosts else HOSTS.replace("{h1: , h2: }", "{h1: }"))
        inventory.settings(x=yaml.safe_dump({"prometheus": True, "alerts": settings}))
        cluster, (exporter, *free) = inventory.load(), free_ports(1 + 3 * len(hosts))
        peers = [f"127.0.0.1:{free.pop()}" for _ in hosts]
        for host, address in zip(hosts, peers, strict=True):
            own = {"metrics": exporter, "prometheus": free.pop(), "alertmanager": free.pop()}
            ports = cluster.ports.model_copy(update=own)
            monitor = Monitor(cluster.model_copy(update={"home": tmp_path / host, "ports": ports}), host)
            monitors.append(monitor)
            others = [f"--cluster.peer={peer}" for peer in peers if peer != address]
            listen = f"--cluster.listen-address={address if others else ''}"
            monitor.start("alertmanager", listen, *others, "--cluster.gossip-interval=50ms")
            needs = monitor.processes.values()
            eventually(partial(monitor.api, "status"), what="Alertmanager answers", needs=needs)
        monkeypatch.setattr(cli, "load_deployed", lambda *_, **__: monitors[0].cluster)
        monkeypatch.setattr(alertmanager, "monitors", lambda _: monitors)
        monkeypatch.setattr(shared, "push_audit", lambda _: None)
        return monitors

    yield started
    for monitor in monitors:
        monitor.kill(*monitor.processes)


def run(*arguments: str) -> Any:
    """Run `clusterkit alerts` with --json. Return its output, and its error."""
    done = CliRunner().invoke(cli.commands, [*arguments, "--json"])
    return json.loads(done.stdout or "null"), done.exception


def outcomes() -> tuple[dict[str, str], Exception | None]:
    printed, error = run("test", "--timeout", str(WAIT_TIMEOUT))
    assert printed, error
    return {outcome["receiver"]: outcome["error"] for outcome in printed}, error


def test_the_test_alert_reaches_each_receiver_with_its_cluster_and_link(
    start: Start, receivers: Receivers
) -> None:
    start(receivers.settings())
    assert outcomes() == (dict.fromkeys(["slack", "mail", "oncall", "heartbeat"], ""), None)
    title, link = "[FIRING] test: this is a test of the alerts from h1", "https://192.0.2.1/"
    (slack,), (mail,), (page,) = receivers.in_slack(""), receivers.mails, receivers.pagerduty
    assert (slack["title"], slack["title_link"]) == (title, link)
    assert slack["text"].startswith("Nothing is wrong.")
    assert mail["Subject"] == title
    assert f'<a href="{link}">' in list(mail.walk())[-1].get_payload(decode=True).decode()  # type: ignore[union-attr]
    assert (page["payload"]["summary"], page["client_url"], page["payload"]["group"]) == (title, link, "test")
    assert len(receivers.heartbeats) == 1


def test_the_test_names_each_receiver_that_refuses_and_shows_no_secret(
    start: Start, receivers: Receivers
) -> None:
    settings = receivers.settings(slack_path="/services/hunter2wrong", password="hunter2wrong")
    settings["webhook"] = {"command": f"echo {receivers.url}{SLACK_PATH}"}
    settings["receivers"] |= {
        "team": {"type": "slack", "api_url": settings["webhook"]},
        "down": {"type": "webhook", "url": {"command": f"echo http://127.0.0.1:{free_ports(1)[0]}/hunter2"}},
    }
    start(settings)
    errors, error = outcomes()
    assert isinstance(error, ClusterUnhealthyError)
    assert str(error) == "the test alert did not reach down, mail, slack, webhook"
    assert re.search("404.*no_service", errors["slack"])
    assert "channel" not in errors["slack"]
    assert "535" in errors["mail"]
    assert "400" in errors["webhook"], "Slack refuses Alertmanager's own JSON"
    assert "connection refused" in errors["down"]
    assert "hunter2" not in str(errors)


def test_the_test_fails_without_evidence(start: Start, receivers: Receivers) -> None:
    settings = {"slack": receivers.settings()["slack"]}
    (monitor,) = start(settings)
    undeployed = monitor.cluster.alerts.model_copy(update={"webhook": monitor.cluster.alerts.slack})
    monitor.cluster = monitor.cluster.model_copy(update={"alerts": undeployed})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(monitor, "log", lambda _: "")
        errors = {outcome.receiver: outcome.error for outcome in monitor.test(timeout=1)}
    assert errors["slack"] == "no answer in 1 s"
    assert errors["webhook"].startswith("not deployed; run clusterkit up")
    monitor.kill("alertmanager")
    errors, error = outcomes()
    assert isinstance(error, ClusterUnhealthyError)
    assert errors["slack"].startswith("amtool failed on h1")
    assert isinstance(run("list")[1], ClusterUnreachableError)


def test_routes_by_severity_and_silences(start: Start, receivers: Receivers) -> None:
    (monitor,) = start(receivers.settings())
    for name, severity in {"ClusterkitDiskFull": "page", "ClusterkitTasksFail": "ticket"}.items():
        monitor.amtool("alert", "add", f"alertname={name}", f"severity={severity}")
    monitor.amtool("alert", "add", f"alertname={alerts.HEARTBEAT}", "cluster=test")
    routed = {
        alert["labels"]["alertname"]: {receiver["name"] for receiver in alert["receivers"]}
        for alert in monitor.api("alerts")
    }
    assert routed == {
        "ClusterkitDiskFull": {"slack", "oncall"},
        "ClusterkitTasksFail": {"slack", "mail"},
        alerts.HEARTBEAT: {"heartbeat"},
    }

    def silenced() -> set[str]:
        return {
            alert["labels"]["alertname"] for alert in monitor.api("alerts") if alert["status"]["silencedBy"]
        }

    everything, _ = run("silence", "--reason", "new disks")
    assert silenced() == {"ClusterkitDiskFull", "ClusterkitTasksFail"}
    run("silence", "--end", everything["id"])
    run("silence", "ClusterkitTasksFail", "--for", "1d", "--reason", "known")
    listing, _ = run("list")
    assert {alert["name"]: alert["silenced"] for alert in listing["alerts"]} == {
        "ClusterkitDiskFull": False,
        "ClusterkitTasksFail": True,
    }
    assert [silence["reason"] for silence in listing["silences"]] == ["known"]
    assert CliRunner().invoke(cli.commands, ["list"]).exception is None
    for wrong in (["ClusterkitTaskFail", "--reason=x"], ["--for=soon", "--reason=x"], [], ["--end=1"]):
        assert isinstance(run("silence", *wrong)[1], BadInputError), wrong


class Exporter(BaseHTTPRequestHandler):
    """Reports whether a scheduler runs."""

    schedulers = 0

    def do_GET(self) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/plain; version=0.0.4")
        self.end_headers()
        self.wfile.write(b"clusterkit_scheduler_up %d\n" % self.schedulers)

    def log_message(self, *_: object) -> None:
        """Disable request logging."""


def start_prometheus(monitors: list[Monitor]) -> None:
    for monitor in monitors:
        monitor.start("prometheus", "--rules.alert.resend-delay=1s")


def test_a_fault_arrives_once_and_the_heartbeat_lasts_as_long_as_one_monitor(
    start: Start, receivers: Receivers, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    first, second = monitors = start(
        {key: receivers.settings()[key] for key in ("slack", "heartbeat")}, ("h1", "h2")
    )
    exporter = ThreadingHTTPServer(("127.0.0.1", first.cluster.ports.metrics), Exporter)
    threading.Thread(target=exporter.serve_forever, args=(0.05,), daemon=True).start()
    request.addfinalizer(exporter.server_close)
    request.addfinalizer(exporter.shutdown)
    start_prometheus(monitors)

    def has_decided(monitor: Monitor) -> bool:
        """Return whether the alert has been flushed again, which follows the decision to send it or not."""
        return len(re.findall(r"flushing.*ClusterkitSchedulerMissing", monitor.log(0))) > 1

    eventually(lambda: all(map(has_decided, monitors)), what="both monitors have handled the alert")
    (fired,) = eventually(lambda: receivers.in_slack(FAULT), what="the alert arrives")
    assert fired["title"] == f"[FIRING] {FAULT}"
    assert fired["title_link"] in {"https://192.0.2.1/schedule", "https://192.0.2.2/schedule"}

    first.kill("prometheus", "alertmanager")
    calls = len(receivers.heartbeats)
    assert FAULT in [alert["summary"] for alert in run("list")[0]["alerts"]]
    monkeypatch.setattr(Exporter, "schedulers", 1)
    eventually(lambda: receivers.in_slack(f"[RESOLVED] {FAULT}"), what="the resolution arrives")
    eventually(lambda: len(receivers.heartbeats) > calls + 1, what="the heartbeat continues")
    second.kill("prometheus")
    eventually(lambda: alerts.HEARTBEAT not in second.firing(), what="the heartbeat expires")


def test_a_silence_is_mentioned_until_it_ends(start: Start, receivers: Receivers) -> None:
    (monitor,) = start(receivers.settings())
    port = str(monitor.cluster.ports.prometheus)
    start_prometheus([monitor])
    silence, _ = run("silence", "--reason", "new disks")
    remark = ["some or all alerts are silenced"]
    eventually(lambda: on_this_host(port, WAIT_TIMEOUT) == remark, what="the silence is mentioned")
    run("silence", "--end", silence["id"])
    eventually(lambda: not on_this_host(port, WAIT_TIMEOUT), what="the remark ends")


def test_a_receiver_that_refuses_is_reported_and_stops_the_heartbeat(
    start: Start, receivers: Receivers
) -> None:
    (monitor,) = start(receivers.settings(slack_path="/services/wrong"))
    port = str(monitor.cluster.ports.prometheus)
    assert on_this_host(port, WAIT_TIMEOUT) == ["Prometheus does not answer, so this monitor sends no alerts"]
    start_prometheus([monitor])
    eventually(lambda: receivers.heartbeats, what="the heartbeat begins")
    told = "[FIRING] test: alerts do not reach the receiver slack"
    eventually(lambda: told in [mail["Subject"] for mail in receivers.mails], what="the mail is received")
    assert on_this_host(port, WAIT_TIMEOUT) == [
        "an alert did not reach the receiver slack in the last 3 minutes"
    ]
    eventually(lambda: alerts.HEARTBEAT not in monitor.firing(), what="the heartbeat ends")


def test_a_mail_server_that_hangs_is_reported_and_stops_the_heartbeat(
    start: Start, receivers: Receivers
) -> None:
    receivers.answers_mail.clear()
    (monitor,) = start(receivers.settings() | {"only": {}})
    port = str(monitor.cluster.ports.prometheus)
    start_prometheus([monitor])
    eventually(lambda: receivers.heartbeats, what="the heartbeat begins")
    eventually(lambda: receivers.in_slack("do not reach the receiver mail"), what="Slack is told")
    eventually(lambda: alerts.HEARTBEAT not in monitor.firing(), what="the heartbeat ends")
    receivers.answers_mail.set()
    eventually(lambda: not on_this_host(port, WAIT_TIMEOUT), what="the problem ends")
