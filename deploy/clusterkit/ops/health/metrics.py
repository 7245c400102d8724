"""Read a cluster's Prometheus metrics, and export the configuration to scrape them."""

import contextlib
import json
import ssl
from typing import Any, Final
lazy from pathlib import Path

import httpx
from redis.exceptions import RedisError
lazy import redis

from clusterkit.ops.config import addresses, alerts, dashboard, monitoring, urls
from clusterkit.ops.config.servers import CA_FILE
from clusterkit.ops.health import certificates
from clusterkit.ops.state.credentials import secrets
from clusterkit.ops.state.credentials.secrets import METRICS_USER
from clusterkit.runtime import contract
from clusterkit.runtime.contract import store_keys
from clusterkit.runtime.contract.counters import EXPECTED, Expected
from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds that a monitor host has to reply.
_TIMEOUT: Final = 10.0
#: The Grafana dashboard, which is the same for all clusters.
DASHBOARD: Final = "clusterkit-dashboard.json"


def expect(cluster: Cluster, store: redis.Redis) -> None:
    """Tell the metrics exporter which workers should be running, and which TLS endpoints to check.

    Both lists are written to the result store, where the exporter reads them. Redis errors are ignored.
    """
    cluster = addresses.resolved(cluster).model_copy(update={"skipped": ()})  # their alerts must keep firing
    servers = certificates.servers(cluster) if cluster.has_ca else []
    expected: Expected = {
        "nodes": {name: node.queues for name, node in cluster.expected_nodes()},
        "external": {name: (node.queues, node.scale_to_zero) for name, node in cluster.external.items()},
        "scheduler": bool(cluster.group("schedulers") or cluster.external_scheduler),
        "servers": [(host, name, cluster.listen_address(host), port) for host, name, port in servers],
    }
    # A full or unreachable store must not block a drain, or the `up` that would repair it.
    with contextlib.suppress(RedisError):
        store.set(EXPECTED, json.dumps(expected))
        store.set(store_keys.VERSION, contract.VERSION)  # for external nodes


def login(cluster: Cluster) -> tuple[str, str]:
    """Return the metrics endpoint's user name and password. May run the Ansible Vault password script."""
    return METRICS_USER, secrets.of(cluster).metrics[METRICS_USER]


def read(cluster: Cluster, auth: tuple[str, str]) -> str:
    """Return the metrics in Prometheus' text format from the first monitor host that replies.

    Raises:
        ClusterUnreachableError: no monitor host replies.
    """
    errors = []
    ca_file = cluster.state_dir / CA_FILE
    verify = ssl.create_default_context(cafile=ca_file) if cluster.has_ca else False
    for url in urls.metrics(cluster):
        try:
            response = httpx.get(url, auth=auth, timeout=_TIMEOUT, trust_env=False, verify=verify)
            return response.raise_for_status().text
        except httpx.HTTPError as error:
            errors.append(f"{url}: {error}")
    raise ClusterUnreachableError(
        f"cannot read the metrics from any monitor host: {'; '.join(errors)}",
        next_step=f"check the log with `{cluster.log_command('metrics', 'flower')}`",
    )


def export(cluster: Cluster, folder: Path) -> Path:
    """Write a Prometheus configuration with its alert rules and credentials to ``folder``; return its path.

    Also write a file with only the scrape job, for an existing Prometheus, and a Grafana dashboard.

    Raises:
        BadInputError: the folder cannot be written.
    """
    name = monitoring.job_name(cluster)
    config, scrape, rules, password, ca_file = (
        folder / f"{name}.{suffix}" for suffix in ("yml", "scrape.yml", "rules.yml", "password", "pem")
    )
    first = urls.metrics(cluster)[0]  # all monitors export the same values, so a second would double sums
    job = monitoring.job(cluster, first, {"password_file": password.name})
    files = {
        password: secrets.of(cluster).metrics[METRICS_USER],
        folder / DASHBOARD: json.dumps(dashboard.load(), indent=2),
    }
    if cluster.has_ca:
        job["tls_config"] = {"ca_file": ca_file.name}
        files[ca_file] = (cluster.state_dir / CA_FILE).read_text(encoding="utf-8")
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
        raise BadInputError(
            f"cannot write the Prometheus files to {folder}: {error.strerror}",
            next_step="choose a writable folder",
        ) from error
    return config
