"""The metrics of a cluster as Prometheus gets them, and what it needs to get them."""

from __future__ import annotations

import contextlib
import json
import ssl
from typing import TYPE_CHECKING, Any, Final

import httpx
from redis.exceptions import RedisError

from clusterkit.ops.config import addresses, alerts, cluster_files, dashboard, monitoring, urls
from clusterkit.ops.remote import certificates
from clusterkit.ops.state import secrets
from clusterkit.ops.state.secrets import METRICS_USER
from clusterkit.runtime._config.counters import EXPECTED
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError

if TYPE_CHECKING:
    from pathlib import Path

    import redis

    from clusterkit.ops.inventory.model import Cluster

#: Seconds a monitor has to answer: as long as Prometheus waits.
_ANSWER: Final = 10.0
#: For Grafana, and the same for all clusters.
DASHBOARD: Final = "clusterkit-dashboard.json"


def expect(cluster: Cluster, store: redis.Redis) -> None:
    """Have the metrics tell of the worker nodes and the certificates that ``cluster`` should have."""
    cluster = addresses.resolved(cluster)
    servers = certificates.servers(cluster) if cluster.tls else []
    expected = {
        "nodes": {name: node.queues for name, node in cluster.expected_nodes()},
        "servers": [(host, name, cluster.listen_address(host), port) for host, name, port in servers],
    }
    # A store that is full, or away, keeps nobody from a drain, nor from the `up` that is to help.
    with contextlib.suppress(RedisError):
        store.set(EXPECTED, json.dumps(expected))


def login(cluster: Cluster) -> tuple[str, str]:
    """Return the user who may read the metrics, and the password; with a vault its program is run."""
    return METRICS_USER, secrets.of(cluster).metrics[METRICS_USER]


def read(cluster: Cluster, auth: tuple[str, str]) -> str:
    """Return the metrics in Prometheus' text form, from the first monitor that answers to this `login`.

    Raises:
        ClusterUnreachableError: none does.
    """
    problems = []
    ca_file = cluster.state_dir / cluster_files.CA_FILE
    verify = ssl.create_default_context(cafile=ca_file) if cluster.tls else False
    for url in urls.metrics(cluster):
        try:
            answer = httpx.get(url, auth=auth, timeout=_ANSWER, trust_env=False, verify=verify)
            return answer.raise_for_status().text
        except httpx.HTTPError as error:
            problems.append(f"{url}: {error}")
    raise ClusterUnreachableError(
        f"no monitor has metrics: {'; '.join(problems)}",
        next_step=f"{cluster.log_command('metrics', 'flower')} says why",
    )


def export(cluster: Cluster, folder: Path) -> Path:
    """Write a configuration for Prometheus with the metrics and alerts, and what it names; return its path.

    One file is for a Prometheus that has a configuration: it says where the metrics are, and no more.
    Another is for Grafana.

    Raises:
        BadInputError: the folder cannot be written.
    """
    name = monitoring.job_name(cluster)
    config, scrape, rules, password, ca_file = (
        folder / f"{name}.{ending}" for ending in ("yml", "scrape.yml", "rules.yml", "password", "pem")
    )
    first = urls.metrics(cluster)[0]  # each monitor says the same: with two, sums would be double
    job = monitoring.job(cluster, first, {"password_file": password.name})
    files = {
        password: secrets.of(cluster).metrics[METRICS_USER],
        folder / DASHBOARD: json.dumps(dashboard.dashboard(monitoring.SCRAPE), indent=2),
    }
    if cluster.tls:
        job["tls_config"] = {"ca_file": ca_file.name}
        files[ca_file] = (cluster.state_dir / cluster_files.CA_FILE).read_text(encoding="utf-8")
    contents: dict[Path, dict[str, Any]] = {
        config: {"rule_files": [rules.name], "scrape_configs": [job]},
        scrape: {"scrape_configs": [job]},
        rules: alerts.rules(cluster, name),
    }
    files |= {path: monitoring.to_yaml(content) for path, content in contents.items()}
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for path, content in files.items():
            path.touch(mode=0o600)
            path.write_text(content, encoding="utf-8")
    except OSError as error:
        raise BadInputError(f"{folder}: {error.strerror}", next_step="name another folder") from error
    return config
