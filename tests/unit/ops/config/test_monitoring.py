"""Configuration of Prometheus and Alertmanager on the monitor hosts."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
import yaml

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import alerts, monitoring, network, urls
from clusterkit.ops.config.roles import prometheus as role
from clusterkit.ops.inventory.loader import load
from clusterkit.ops.remote import playbook
from clusterkit.ops.state.credentials import app_environment, secrets
from tests.support.servers import prometheus

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from tests.unit.ops.conftest import Inventory

ROOT = Path(__file__).parents[4]
ALERTS = """prometheus: true
alerts:
  webhook: {variable: TEST_WEBHOOK}
  mail_to: ops@example.org
  mail_from: cluster@example.org
  mail_server: smtp.example.org:587
  mail_user: cluster
  mail_password: {command: echo hunter2}
"""


def files(cluster: Cluster) -> dict[str, str]:
    """Return the text of each file that monitors get."""
    return monitoring.files(cluster, secrets.of(cluster), app_environment.load(cluster).alerts, "h1")


def test_no_page_when_prometheus_is_disabled(inventory: Inventory) -> None:
    assert urls.pages(inventory.load()).keys() == {"flower", "rabbitmq"}


@pytest.mark.component
def test_prometheus_config_is_valid_and_scrapes_the_local_exporter(
    inventory: Inventory, tmp_path: Path
) -> None:
    inventory.settings(x="prometheus: true")
    found = files(inventory.load())
    for name, text in found.items():
        (tmp_path / name).write_text(text)
    command = [prometheus.program("promtool"), "check", "config", str(tmp_path / "prometheus.yml")]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    job, _ = yaml.safe_load(found["prometheus.yml"])["scrape_configs"]
    assert job["static_configs"] == [{"targets": ["127.0.0.1:5557"], "labels": {"cluster": "test"}}]
    assert f'up{{job="{job["job_name"]}"}} == 0' in found["rules.yml"]


def test_receivers_come_from_the_inventory_with_resolved_secrets(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TEST_WEBHOOK", "https://chat.example.org/hooks/hunter3")
    inventory.settings(x=ALERTS)
    _, webhook, mailbox = yaml.safe_load(files(inventory.load())["alertmanager.yml"])["receivers"]
    assert webhook["webhook_configs"] == [
        {"url": "https://chat.example.org/hooks/hunter3", "send_resolved": True}
    ]
    (mail,) = mailbox["email_configs"]
    assert (mail["to"], mail["smarthost"]) == ("ops@example.org", "smtp.example.org:587")
    assert (mail["auth_username"], mail["auth_password"]) == ("cluster", "hunter2")


def test_a_further_receiver_reads_its_secrets_by_its_name(inventory: Inventory) -> None:
    login = "http_config: {basic_auth: {username: me, password: {file: secrets.yml}}}"
    receiver = f"{{type: webhook, url: {{command: echo http://a}}, {login}}}"
    inventory.settings(x=f"prometheus: true\nalerts:\n  receivers:\n    own: {receiver}")
    inventory.write("other: x", "secrets.yml")
    (inventory.directory / "secrets.yml").chmod(0o600)
    with pytest.raises(
        PreflightError,
        match=r"all.yml:10: alerts.receivers.own.* own_http_config_basic_auth_password",
    ):
        files(inventory.load())
    inventory.write("own_http_config_basic_auth_password: hunter2", "secrets.yml")
    cluster = inventory.load()
    _, own = yaml.safe_load(files(cluster)["alertmanager.yml"])["receivers"]
    assert own["webhook_configs"][0]["http_config"] == {
        "basic_auth": {"username": "me", "password": "hunter2"}
    }
    assert "hunter2" not in cluster.model_dump_json()


@pytest.mark.component
@pytest.mark.parametrize("number", [0, 1])
def test_alertmanager_accepts_the_examples_of_the_guide(inventory: Inventory, number: int) -> None:
    inventory.settings(x=re.findall(r"(?s)```yaml\n(.*?)```", (ROOT / alerts.PAGE).read_text())[number])
    cluster = inventory.load()
    values = dict.fromkeys(cluster.alerts.secrets, "https://example.org/")
    text = monitoring.files(cluster, secrets.of(cluster), values, "h1")["alertmanager.yml"]
    command = [prometheus.program("amtool"), "check-config", "/dev/stdin"]
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_reports_missing_alert_secret_with_its_location(
    inventory: Inventory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("TEST_WEBHOOK", raising=False)
    inventory.settings(x=ALERTS)
    with pytest.raises(PreflightError) as caught:
        app_environment.load(inventory.load())
    assert "all.yml:9: alerts.webhook: the environment variable TEST_WEBHOOK is unset or empty" in str(
        caught.value
    )


@pytest.mark.parametrize(
    ("written", "message"),
    [
        ("alerts: {webhook: {variable: A}}", "alerts: requires `prometheus: true`"),
        (
            "prometheus: true\nalerts: {webhook: https://chat.example.org/hunter2}",
            "alerts.webhook: must name the source of the secret",
        ),
        *(
            (f"prometheus: true\nalerts: {{{settings}}}", message)
            for settings, message in {
                "receivers: {a: {type: telegram, bot_token: hunter2}}": "receivers.a: bot_token must name",
                "receivers: {a: {type: slack, api_url: hunter2}}": "api_url must name the source",
                "receivers: {a: {type: sns, sigv4: {secret_key: hunter2}}}": "secret_key must name",
                "receivers: {a: {type: slack, api_url: {file: 1}}}": "receivers.a",
                "receivers: {a: {routing_key: {variable: A}}}": "needs a type",
                "receivers: {slack: {type: slack}}": "invalid name 'slack'",
                "slack: {variable: A}, only: {mail: page}": "only names 'mail', but the receivers are",
                "slack: {variable: A}, only: {slack: pages}": "must be one of page, ticket",
                "slack: {variable: A}, only: {slack: ticket}": "no receiver takes the severity `page`",
                "heartbeat: {variable: A}": "no receiver takes the severity `page`",
            }.items()
        ),
        ("prometheus: true\nalerts: {webhok: {variable: A}}", "unknown key. Did you mean 'webhook'?"),
        (
            "prometheus: true\nalerts: {mail_to: a@b.org}",
            "alerts: email alerts also require mail_from and mail_server",
        ),
        (
            "prometheus: true\nalerts: {mail_server: smtp.example.org}",
            "invalid mail server 'smtp.example.org': use host:port, such as smtp.example.org:587",
        ),
    ],
)
def test_rejects_incomplete_alert_settings(inventory: Inventory, written: str, message: str) -> None:
    inventory.settings(x=written)
    assert message in "\n".join(inventory.problems)
    assert "hunter2" not in "\n".join(inventory.problems)


def commands(cluster: Cluster, host: str) -> dict[str, list[str]]:
    """Return the command line of each service that the role has on ``host``."""
    return {service["name"]: service["command"].split() for service in role.services(cluster, host)}


def test_single_monitor_listens_on_loopback_only(inventory: Inventory) -> None:
    file = inventory.directory / "hosts.yml"
    file.write_text(file.read_text().replace("{h1: }", "{h1: {ansible_host: 192.0.2.1}}", 1))
    inventory.settings(x="prometheus: true")
    cluster = inventory.load()
    found = commands(cluster, "h1")
    assert "--web.listen-address=127.0.0.1:9090" in found["prometheus"]
    assert "--web.listen-address=127.0.0.1:9093" in found["alertmanager"]
    assert found["alertmanager"][-1] == "--cluster.listen-address="
    # With that any user of the host could end it.
    assert "--web.enable-lifecycle" not in found["prometheus"]
    assert urls.pages(cluster)["metrics"] == "https://192.0.2.1/prometheus/"
    open_ports = {opening["name"] for opening in network.openings(cluster, cluster.hosts["h1"])}
    assert not open_ports & {"prometheus", "alertmanager", "alertmanager_peers"}


def test_alertmanager_peer_port_is_open_only_to_monitors() -> None:
    example = load("example", ROOT)
    first, second = list(example.hosts)[:2]
    members = {**example.members, "monitors": (first, second)}
    hosts = {
        name: host.model_copy(update={"address": f"192.0.2.{number}", "groups": ("monitors",)})
        for number, (name, host) in enumerate(example.hosts.items(), 1)
    }
    cluster = example.model_copy(update={"prometheus": True, "members": members, "hosts": hosts})
    command = commands(cluster, first)["alertmanager"]
    assert "--cluster.listen-address=192.0.2.1:9094" in command
    assert [argument for argument in command if "peer=" in argument] == ["--cluster.peer=192.0.2.2:9094"]
    assert any(argument.startswith("--cluster.tls-config=") for argument in command)
    (opened,) = [rule for rule in network.firewall(cluster)[first] if rule["name"] == "alertmanager_peers"]
    assert (opened["sources"], opened["control"]) == (["192.0.2.2"], False)


def test_no_phase_is_named_after_a_component_that_is_off(inventory: Inventory) -> None:
    # These plays also run without the component, to remove it.
    phases = " ".join(playbook.phases(inventory.load(), "up"))
    assert "Prometheus" not in phases
    assert "collector" not in phases
