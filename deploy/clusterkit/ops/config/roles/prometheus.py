"""Data of the role `prometheus`: Prometheus and Alertmanager on each `monitors` host."""

import shlex
from typing import Any, Final
lazy from collections.abc import Mapping

from clusterkit.ops.config import monitoring, sizes
from clusterkit.ops.config.monitoring import TEMPLATES
from clusterkit.ops.config.roles import proxy
from clusterkit.ops.config.roles.shapes import Directory, File, Service, service_set
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.secrets import Secrets

_USER: Final = "clusterkit-prometheus"


def entries(
    cluster: Cluster,
    secrets: Secrets,
    alert_secrets: Mapping[str, str],
    disks: Mapping[str, int] | None = None,
) -> dict[str, dict[str, Any]]:
    """Return the role's data by host. Without `prometheus: true`, the data removes both services.

    ``alert_secrets`` has the secrets that the inventory's `alerts` setting refers to.
    ``disks`` has the MiB of each inspected host's disk.
    """
    hosts, home = cluster.group("monitors") if cluster.on_hosts else (), cluster.home
    if not cluster.prometheus:
        patterns = (f"{shlex.quote(str(home))}/{name}/*.yml" for name in ("prometheus", "alertmanager"))
        removal = {
            "service_set": service_set(cluster, "prometheus", []),
            "urls": {},
            "unused": " ".join(patterns),
        }
        return dict.fromkeys(hosts, removal)
    directories: list[Directory] = [
        {"path": f"{home}/prometheus"},
        {"path": f"{home}/prometheus/data"},
        # Alertmanager runs as the proxy's user, whose certificate it presents to its peers.
        {"path": f"{home}/alertmanager", "owner": proxy.USER},
        {"path": f"{home}/alertmanager/data", "owner": proxy.USER},
    ]
    texts = {host: monitoring.files(cluster, secrets, alert_secrets, host) for host in hosts}
    urls = {
        "prometheus": f"http://127.0.0.1:{cluster.ports.prometheus}/prometheus/-/ready",
        "alertmanager": f"http://127.0.0.1:{cluster.ports.alertmanager}/-/ready",
    }
    return {
        host: {
            "service_set": service_set(
                cluster,
                "prometheus",
                services(cluster, host, (disks or {}).get(host, 0)),
                user=_USER,
                directories=directories,
                files=_files(cluster, texts[host]),
            ),
            "trial": texts[host]["alertmanager.yml"],
            "urls": urls,
            "unused": "",
        }
        for host in hosts
    }


def _files(cluster: Cluster, texts: dict[str, str]) -> list[File]:
    """Return the configuration files. They are reloaded, because a restart would reset pending alerts."""
    home, tls = cluster.home, f"{cluster.home}/proxy/tls"
    certificate = {"cert_file": f"{tls}/cert.pem", "key_file": f"{tls}/key.pem"}
    clients = {"client_ca_file": f"{tls}/ca.pem", "client_auth_type": "RequireAndVerifyClientCert"}
    peers = {
        "tls_server_config": certificate | clients,
        "tls_client_config": certificate | {"ca_file": f"{tls}/ca.pem"},
    }
    checks = {"rules.yml": "promtool check rules %s", "prometheus.yml": "promtool check config %s"}
    files: list[File] = [
        {"path": f"{home}/prometheus/{name}", "content": texts[name], "validate": check}
        for name, check in checks.items()
    ]
    return [
        *files,
        {"path": f"{home}/alertmanager/{TEMPLATES}", "content": texts[TEMPLATES], "owner": proxy.USER},
        {
            "path": f"{home}/alertmanager/alertmanager.yml",
            "content": texts["alertmanager.yml"],
            "validate": "amtool check-config %s",
            "owner": proxy.USER,
        },
        {"path": f"{home}/alertmanager/tls.yml", "content": monitoring.to_yaml(peers), "owner": proxy.USER},
    ]


def services(cluster: Cluster, host: str, disk: int = 0) -> list[Service]:
    """Return the services on ``host``. Only Alertmanager's port for its peers is not on loopback."""
    ports, address = cluster.ports, cluster.listen_address(host)
    prometheus, alertmanager = f"{cluster.home}/prometheus", f"{cluster.home}/alertmanager"
    page = f"https://{address}:{ports.flower}/prometheus"
    peering = ""
    if peers := [cluster.listen_address(name) for name in cluster.group("monitors") if name != host]:
        # Each Alertmanager waits peer-timeout for its predecessor to notify. The default, 15 s, sometimes
        # repeats a stale alert.
        peering = f"{address}:{ports.alertmanager_peers} --cluster.peer-timeout=5s"
        peering += f" --cluster.tls-config={alertmanager}/tls.yml"
        peering += "".join(f" --cluster.peer={peer}:{ports.alertmanager_peers}" for peer in peers)
    return [
        {
            "name": "prometheus",
            "command": f"/usr/bin/prometheus --config.file={prometheus}/prometheus.yml"
            f" --storage.tsdb.path={prometheus}/data"
            " --storage.tsdb.retention.time=30d"
            f" --storage.tsdb.retention.size={sizes.prometheus_disk(cluster, disk)}MB"
            f" --web.listen-address=127.0.0.1:{ports.prometheus} --web.external-url={page}/",
            "working_directory": prometheus,
            "stop_timeout": 60,
            "priority": 510,
            "reads": [f"{prometheus}/prometheus.yml", f"{prometheus}/rules.yml"],
        },
        {
            "name": "alertmanager",
            "command": f"/usr/bin/prometheus-alertmanager --config.file={alertmanager}/alertmanager.yml"
            f" --storage.path={alertmanager}/data --web.listen-address=127.0.0.1:{ports.alertmanager}"
            # `alerts test` needs the receivers' successes, which are logged only at this level.
            " --log.level=debug"
            f" --web.external-url={page} --web.route-prefix=/ --cluster.listen-address={peering}",
            "working_directory": alertmanager,
            "user": proxy.USER,
            "priority": 505,
            "reads": [f"{alertmanager}/alertmanager.yml", f"{alertmanager}/tls.yml"],
        },
    ]
