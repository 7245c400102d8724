"""Configure Flower: an admin instance, plus a read-only instance if the cluster uses TLS."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.secrets import Secrets

#: URL prefix of the admin instance on the proxy.
ADMIN_PREFIX: Final = "admin"
_LOOPBACK: Final = "127.0.0.1"


def to_ansible(cluster: Cluster, secrets: Secrets) -> dict[str, Any]:
    """Return the variables of the `flower` and `proxy` roles."""
    instances = _instances(cluster, secrets)
    return {
        "broker_api": _broker_api(cluster, secrets),
        "address": _LOOPBACK if cluster.tls else cluster.bind_address,
        "brokers": [
            f"{cluster.listen_address(host)}:{cluster.ports.management}"
            for host in (cluster.group("brokers") if cluster.tls else ())
        ],
        "instances": instances,
        "metrics": {"port": cluster.ports.metrics, "users": dict(secrets.metrics)},
        "backends": [
            {key: instance[key] for key in ("port", "url_prefix", "read_only")} for instance in instances
        ],
    }


def services(cluster: Cluster) -> list[str]:
    """Return the names of the Flower and metrics exporter services that run on each `monitors` host."""
    return ["metrics", "flower", "flower-admin"] if cluster.tls else ["metrics", "flower"]


def _instances(cluster: Cluster, secrets: Secrets) -> list[dict[str, Any]]:
    admin = {"users": {"admin": secrets.flower["admin"]}, "read_only": False}
    if not cluster.tls:
        return [{"name": "flower", "port": cluster.ports.flower, "url_prefix": "", **admin}]
    return [
        {
            "name": "flower",
            "port": cluster.ports.flower_viewer,
            "url_prefix": "",
            # Accepts the admin too, because a browser sends the same credentials to both instances.
            "users": dict(secrets.flower),
            "read_only": True,
        },
        {
            "name": "flower-admin",
            "port": cluster.ports.flower_admin,
            "url_prefix": ADMIN_PREFIX,
            **admin,
        },
    ]


def _broker_api(cluster: Cluster, secrets: Secrets) -> str:
    # Flower's connection timeout is one second, so on hosts the proxy picks a broker that responds.
    login = f"flower:{secrets.broker['flower']}"
    if cluster.tls:
        return f"http://{login}@{_LOOPBACK}:{cluster.ports.flower}/api/"
    return f"http://{login}@{cluster.bind_address}:{cluster.ports.management}/api/"
