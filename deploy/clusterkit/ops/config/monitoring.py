"""Generate the Prometheus and Alertmanager configuration.

All `monitors` hosts raise alerts with identical labels, which Alertmanager deduplicates.

`ClusterkitReceiverFails` goes to every receiver, whatever its `only`. It thus keeps failing at the broken
receiver, which keeps it firing and the heartbeat stopped until a message is accepted. Its rule's range must
exceed `group_interval`. A heartbeat that always fired would continue while no alert can arrive.
"""

from typing import Any, Final
from urllib.parse import urlsplit
lazy from collections.abc import Mapping

import yaml

from clusterkit.ops.config import alerts
from clusterkit.ops.config.roles.shapes import static_file
from clusterkit.ops.inventory.app_variables import SecretSource
from clusterkit.ops.state.credentials.secrets import METRICS_USER, Secrets
lazy from clusterkit.ops.inventory.model import Cluster

#: Scrape interval. It must be under a minute, after which a worker's last report expires.
SCRAPE: Final = "30s"
#: The default of 10 s was sometimes too short for a busy monitor with a hundred worker nodes.
SCRAPE_TIMEOUT: Final = "25s"
#: YAML line width, large enough to keep each expression on one line.
_YAML_WIDTH: Final = 1_000
_LOOPBACK: Final = "127.0.0.1"
#: The next step after `tells_nobody`.
ADD_RECEIVER: Final = "set `prometheus: true` and a receiver under `alerts` (docs/howto/alerts.md)"
#: The file with the texts of the messages.
TEMPLATES: Final = "messages.tmpl"


def tells_nobody(cluster: Cluster) -> str:
    """Return a sentence if ``cluster`` runs on hosts and has no receiver of alerts, or else ""."""
    if cluster.on_hosts and not cluster.alerts.types:
        return "if something breaks, this cluster tells nobody, because it has no receiver of alerts"
    return ""


def job_name(cluster: Cluster) -> str:
    """Return the name of the Prometheus scrape job for ``cluster``."""
    return f"clusterkit-{cluster.name}"


def job(cluster: Cluster, url: str, password: dict[str, str]) -> dict[str, Any]:
    """Return the Prometheus scrape config for the cluster's metrics at ``url``.

    ``password`` is the password setting for `basic_auth`, such as ``{"password_file": path}``.
    """
    place = urlsplit(url)
    return {
        "job_name": job_name(cluster),
        "scrape_interval": SCRAPE,
        "scrape_timeout": SCRAPE_TIMEOUT,
        "scheme": place.scheme,
        "basic_auth": {"username": METRICS_USER, **password},
        "static_configs": [{"targets": [place.netloc], "labels": {"cluster": cluster.name}}],
    }


def to_yaml(content: dict[str, Any]) -> str:
    """Serialize a Prometheus or Alertmanager configuration."""
    return yaml.safe_dump(content, sort_keys=False, width=_YAML_WIDTH)


def files(cluster: Cluster, secrets: Secrets, alert_secrets: Mapping[str, str], host: str) -> dict[str, str]:
    """Return the content of each configuration file on the monitor ``host``, by name.

    ``alert_secrets`` has the secrets that the inventory's `alerts` setting refers to.
    """
    ports = cluster.ports
    # Each Prometheus scrapes only its local exporter. All exporters report the same, so sums would double.
    own = job(cluster, f"http://{_LOOPBACK}:{ports.metrics}", {"password": secrets.metrics[METRICS_USER]})
    alertmanager = {"static_configs": [{"targets": [f"{_LOOPBACK}:{ports.alertmanager}"]}]}
    texts = {
        "rules.yml": alerts.rules(cluster, job_name(cluster), host),
        "prometheus.yml": {
            "global": {"evaluation_interval": SCRAPE},
            "rule_files": ["rules.yml"],
            "alerting": {"alertmanagers": [alertmanager]},
            # The status learns only from this scrape whether Alertmanager answers.
            "scrape_configs": [own, {"job_name": "alertmanager", "scrape_interval": "10s", **alertmanager}],
        },
        "alertmanager.yml": _alertmanager(cluster, alert_secrets),
    }
    contents = {name: to_yaml(content) for name, content in texts.items()}
    return contents | {TEMPLATES: static_file("prometheus", TEMPLATES)}


def _alertmanager(cluster: Cluster, alert_secrets: Mapping[str, str]) -> dict[str, Any]:
    settings = cluster.alerts
    login = {"auth_username": settings.mail_user, "auth_password": alert_secrets.get("mail_password")}
    mail = {"to": settings.mail_to, "from": settings.mail_from, "smarthost": settings.mail_server}
    configs = {
        "slack": {"api_url": alert_secrets.get("slack")},
        "webhook": {"url": alert_secrets.get("webhook")},
        "mail": mail | (login if settings.mail_user else {}),
    }
    for name, receiver in settings.receivers.items():
        configs[name] = _with_values(receiver, f"receivers.{name}", alert_secrets)
        del configs[name]["type"]
    receivers: list[dict[str, Any]] = [{"name": "nobody"}]
    routes: list[dict[str, Any]] = []
    if settings.heartbeat:
        ping = {"url": alert_secrets["heartbeat"], "send_resolved": False}
        receivers.append({"name": "heartbeat", "webhook_configs": [ping]})
        # Alertmanager repeats at the first `group_interval` after `repeat_interval`, which is each minute.
        times = {"group_wait": "0s", "group_interval": "30s", "repeat_interval": "45s"}
        routes.append({"receiver": "heartbeat", "matchers": [f'alertname="{alerts.HEARTBEAT}"'], **times})
        routes.append({"receiver": "heartbeat", "matchers": [f'alertname="{alerts.TEST}"'], "continue": True})
    for name, kind in settings.types.items():
        receivers.append({"name": name, f"{kind}_configs": [{"send_resolved": True, **configs[name]}]})
        severities = f"{settings.only.get(name, 'page|ticket')}|delivery"
        routes.append({"receiver": name, "matchers": [f'severity=~"{severities}"'], "continue": True})
    # The label `test` gives each test a group of its own, which waits for no earlier one.
    route = {
        "receiver": "nobody",
        "group_by": ["alertname", "test"],
        "group_interval": "2m",
        "routes": routes,
    }
    return {"templates": [TEMPLATES], "route": route, "receivers": receivers}


def _with_values(settings: dict[str, Any], path: str, values: Mapping[str, str]) -> dict[str, Any]:
    """Return ``settings`` with the secrets' ``values`` in place of their sources."""
    result = dict(settings)
    for key, value in settings.items():
        if isinstance(value, SecretSource):
            result[key] = values[f"{path}.{key}"]
        elif isinstance(value, dict):
            result[key] = _with_values(value, f"{path}.{key}", values)
    return result
