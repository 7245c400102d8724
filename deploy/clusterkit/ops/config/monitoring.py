"""Generate the Prometheus and Alertmanager configuration.

All `monitors` hosts get identical files, so they raise identical alerts, which Alertmanager deduplicates.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import yaml

from clusterkit.ops.config import alerts
from clusterkit.ops.state.credentials.secrets import METRICS_USER

if TYPE_CHECKING:
    from collections.abc import Mapping

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.credentials.secrets import Secrets

#: Scrape interval. It must be under a minute, after which a worker's last report expires.
SCRAPE: Final = "30s"
#: The default of 10 s was sometimes too short for a busy monitor with a hundred worker nodes.
SCRAPE_TIMEOUT: Final = "25s"
#: YAML line width, large enough to keep each expression on one line.
_YAML_WIDTH: Final = 1_000
_LOOPBACK: Final = "127.0.0.1"
_RECEIVER: Final = "inventory"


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


def files(cluster: Cluster, secrets: Secrets, alert_secrets: Mapping[str, str]) -> dict[str, str]:
    """Return the content of each configuration file, by name.

    ``alert_secrets`` has the secrets that the inventory's `alerts` setting refers to.
    """
    ports = cluster.ports
    # Each Prometheus scrapes only its local exporter. All exporters report the same, so sums would double.
    own = job(cluster, f"http://{_LOOPBACK}:{ports.metrics}", {"password": secrets.metrics[METRICS_USER]})
    alertmanager = {"static_configs": [{"targets": [f"{_LOOPBACK}:{ports.alertmanager}"]}]}
    texts = {
        "rules.yml": alerts.rules(cluster, job_name(cluster)),
        "prometheus.yml": {
            "rule_files": ["rules.yml"],
            "alerting": {"alertmanagers": [alertmanager]},
            # The status learns only from this scrape whether Alertmanager answers.
            "scrape_configs": [own, {"job_name": "alertmanager", "scrape_interval": "10s", **alertmanager}],
        },
        "alertmanager.yml": _alertmanager(cluster, alert_secrets),
    }
    return {name: to_yaml(content) for name, content in texts.items()}


def _alertmanager(cluster: Cluster, alert_secrets: Mapping[str, str]) -> dict[str, Any]:
    settings = cluster.alerts
    receiver: dict[str, Any] = {"name": _RECEIVER}
    if settings.webhook:
        receiver["webhook_configs"] = [{"url": alert_secrets["webhook"]}]
    if settings.mail_to:
        login = {"auth_username": settings.mail_user, "auth_password": alert_secrets.get("mail_password", "")}
        receiver["email_configs"] = [
            {
                "to": settings.mail_to,
                "from": settings.mail_from,
                "smarthost": settings.mail_server,
                "send_resolved": True,
                **(login if settings.mail_user else {}),
            }
        ]
    return {"route": {"receiver": _RECEIVER, "group_by": ["alertname"]}, "receivers": [receiver]}
