"""How Prometheus gets a cluster's metrics, and what those go by that run on the cluster's own monitors.

Several monitors have the same files: an alert has the same labels on each, and Alertmanagers take it for one.
"""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import yaml

from clusterkit.ops.config import alerts
from clusterkit.ops.state.secrets import METRICS_USER

if TYPE_CHECKING:
    from collections.abc import Mapping

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.secrets import Secrets

#: How often Prometheus asks: a worker's last report is kept for a minute, and shall be seen.
SCRAPE: Final = "30s"
#: How long it waits for the answer. With its usual 10 s it now and then got none from a busy monitor that
#: told of a hundred worker nodes.
PATIENCE: Final = "25s"
#: Columns of what is written: an expression shall stand on one line.
_WIDE: Final = 1_000
_LOOPBACK: Final = "127.0.0.1"
_RECEIVER: Final = "inventory"


def job_name(cluster: Cluster) -> str:
    """Return what Prometheus calls the metrics of ``cluster``."""
    return f"clusterkit-{cluster.name}"


def job(cluster: Cluster, url: str, password: dict[str, str]) -> dict[str, Any]:
    """Return how Prometheus gets the metrics at ``url``; ``password`` has it, or names its file."""
    place = urlsplit(url)
    return {
        "job_name": job_name(cluster),
        "scrape_interval": SCRAPE,
        "scrape_timeout": PATIENCE,
        "scheme": place.scheme,
        "basic_auth": {"username": METRICS_USER, **password},
        "static_configs": [{"targets": [place.netloc], "labels": {"cluster": cluster.name}}],
    }


def to_yaml(content: dict[str, Any]) -> str:
    """Return a configuration as Prometheus and Alertmanager read it."""
    return yaml.safe_dump(content, sort_keys=False, width=_WIDE)


def to_ansible(cluster: Cluster, secrets: Secrets, alert_secrets: Mapping[str, str]) -> dict[str, str]:
    """Return the files that the role `prometheus` writes, by name; none where it is not wanted.

    ``alert_secrets`` has the values of those in `alerts`. Contents are in base64: Ansible would fill in what
    alerts have between braces.
    """
    if not cluster.prometheus:
        return {}
    ports = cluster.ports
    # Each asks the metrics beside it: all monitors have the same, and with several, sums would be double.
    own = job(cluster, f"http://{_LOOPBACK}:{ports.metrics}", {"password": secrets.metrics[METRICS_USER]})
    beside = {"static_configs": [{"targets": [f"{_LOOPBACK}:{ports.alertmanager}"]}]}
    files = {
        "rules.yml": alerts.rules(cluster, job_name(cluster)),
        "prometheus.yml": {
            "rule_files": ["rules.yml"],
            "alerting": {"alertmanagers": [beside]},
            "scrape_configs": [own],
        },
        "alertmanager.yml": _alertmanager(cluster, alert_secrets),
    }
    return {name: base64.b64encode(to_yaml(content).encode()).decode() for name, content in files.items()}


def _alertmanager(cluster: Cluster, alert_secrets: Mapping[str, str]) -> dict[str, Any]:
    wanted = cluster.alerts
    receiver: dict[str, Any] = {"name": _RECEIVER}
    if wanted.webhook:
        receiver["webhook_configs"] = [{"url": alert_secrets["webhook"]}]
    if wanted.mail_to:
        login = {"auth_username": wanted.mail_user, "auth_password": alert_secrets.get("mail_password", "")}
        receiver["email_configs"] = [
            {
                "to": wanted.mail_to,
                "from": wanted.mail_from,
                "smarthost": wanted.mail_server,
                "send_resolved": True,
                **(login if wanted.mail_user else {}),
            }
        ]
    return {"route": {"receiver": _RECEIVER, "group_by": ["alertname"]}, "receivers": [receiver]}
