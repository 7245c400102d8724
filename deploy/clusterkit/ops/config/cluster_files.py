"""Writes, per role, which cluster it belongs to and who it is there (``runtime._config.cluster_file``)."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

from clusterkit.runtime._config.cluster_file import OWN_PRODUCERS, ClusterFile

if TYPE_CHECKING:
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.secrets import Secrets

#: Roles whose cluster file goes to hosts; those of clients and the operator stay on the control machine.
ROLES_ON_HOSTS: Final = ("worker", "scheduler", "flower")
#: Where the files of the inventory's producers are, below the state directory; the other two are in there.
_PRODUCERS: Final = "producers"
#: What Sentinel calls the replicated result store.
RESULT_MASTER: Final = "results"
#: The certificate authority's file, in a host's home and in the state directory of the control machine.
CA_FILE: Final = "ca.pem"


def cluster_file(
    cluster: Cluster, secrets: Secrets, role: str, tasks: dict[str, str | None] | None = None
) -> ClusterFile:
    """Return what a process of ``role``, or a producer's, needs to know, with its own credentials."""
    return ClusterFile(
        cluster=cluster.name,
        role=role,
        broker_url=_broker_url(cluster, secrets, role),
        result_url=_result_url(cluster, secrets, role),
        queues=tuple(cluster.queues),
        default_queue=cluster.default_queue,
        celery_app=cluster.celery_app,
        ca_file=_ca_file(cluster, role) if cluster.tls else "",
        broker_name=cluster.internal_name("brokers") if cluster.tls else "",
        result_master=RESULT_MASTER if cluster.sentinel else "",
        result_expires=cluster.result_expires,
        log_format="json" if cluster.logs else cluster.log_format,
        traces=cluster.traces,
        stock=cluster.stock,
        drills=cluster.drills,
        tasks=tasks or {},
    )


def _broker_url(cluster: Cluster, secrets: Secrets, role: str) -> str:
    scheme = "amqps" if cluster.tls else "amqp"
    login = f"{role}:{quote(secrets.broker[role], safe='')}"
    return ";".join(
        f"{scheme}://{login}@{address}:{cluster.ports.amqp}//" for address in _broker_addresses(cluster, role)
    )


def _broker_addresses(cluster: Cluster, role: str) -> list[str]:
    """Return where ``role`` finds the brokers.

    On hosts it is one name with all their addresses, for py-amqp tries each in milliseconds, while
    Celery's workers go through a list of URLs one by one and stall on a dead one.
    The control machine does not know the name; what runs there has no such step, and takes the list.
    """
    if cluster.tls and role in ROLES_ON_HOSTS:
        return [cluster.internal_name("brokers")]
    return [cluster.listen_address(host) for host in cluster.group("brokers")]


def _result_url(cluster: Cluster, secrets: Secrets, role: str) -> str:
    login = f"{role}:{quote(secrets.results[role], safe='')}"
    scheme, port = ("rediss" if cluster.tls else "redis"), cluster.ports.results
    if cluster.sentinel:
        scheme, port = "sentinel", cluster.ports.sentinel
    return ";".join(
        f"{scheme}://{login}@{cluster.listen_address(host)}:{port}/0" for host in cluster.group("results")
    )


def _ca_file(cluster: Cluster, role: str) -> str:
    return str((cluster.home if role in ROLES_ON_HOSTS else cluster.state_dir) / CA_FILE)


def to_json(file: ClusterFile) -> dict[str, Any]:
    """Return ``file`` as JSON-safe values."""
    return file.to_json()


def path_of(cluster: Cluster, producer: str) -> Path:
    """Return where the control machine has a producer's file, when the cluster knows the producer."""
    folder = cluster.state_dir if producer in OWN_PRODUCERS else cluster.state_dir / _PRODUCERS
    return folder / f"{producer}.json"


def write_here(cluster: Cluster, secrets: Secrets, tasks: dict[str, str | None]) -> None:
    """Write the files of producers and the operator; they know ``tasks`` from now on.

    Those of producers that left the inventory go.
    """
    files = {path_of(cluster, one.name): one.user for one in cluster.all_producers}
    (cluster.state_dir / _PRODUCERS).mkdir(mode=0o700, exist_ok=True)
    for old in (cluster.state_dir / _PRODUCERS).iterdir():
        if old not in files:
            old.unlink()
    for path, role in {**files, cluster.state_dir / "operator.json": "operator"}.items():
        write(cluster_file(cluster, secrets, role, tasks), path)


def write(file: ClusterFile, path: Path) -> None:
    """Write ``file`` to ``path``, readable by its owner alone, in one step."""
    unfinished = path.with_suffix(".part")
    unfinished.touch(mode=0o600)
    unfinished.write_text(json.dumps(to_json(file), indent=1) + "\n", encoding="utf-8")
    unfinished.rename(path)
