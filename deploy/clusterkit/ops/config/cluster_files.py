"""Build and write "cluster files": one account's broker and result store settings, saved as JSON."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Final

from clusterkit.ops.common import durable
from clusterkit.ops.config.servers import CA_FILE, RESULT_MASTER, Servers
from clusterkit.runtime.contract.cluster_file import NODE, OWN_PRODUCERS, ClusterFile
lazy from clusterkit.ops.config import client_certificates
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.secrets import Secrets

#: Subdirectory of the state directory for the files of the inventory's producers.
_PRODUCERS: Final = "producers"


def cluster_file(
    cluster: Cluster, secrets: Secrets, role: str, tasks: dict[str, str | None] | None = None
) -> ClusterFile:
    """Return the broker and result store connection settings of the account ``role``.

    ``role`` names a service, such as `worker`, a producer or an external node. ``tasks`` maps task names to
    their queues.
    """
    servers = Servers(cluster, secrets)
    broker, store = servers.broker(role), servers.store(role)
    node = role.removeprefix(NODE) if role in cluster.external_users else ""
    return ClusterFile(
        cluster=cluster.name,
        role=cluster.external_users.get(role, role),
        broker_url=broker.url,
        result_url=store.url,
        queues=tuple(cluster.queues),
        default_queue=cluster.default_queue,
        celery_app=cluster.celery_app,
        ca_file=broker.ca_file,
        store_ca_file=None if cluster.own_broker and cluster.own_store else store.ca_file,
        broker_name=cluster.internal_name("brokers") if broker.ca_file and cluster.own_broker else "",
        max_message_size=cluster.max_message_size,
        store_replicas=secrets.existing.store_replicas,
        client_certificate=_client_certificate(cluster, secrets, role),
        result_master=RESULT_MASTER if cluster.sentinel else "",
        existing_broker=not cluster.own_broker,
        result_expires=cluster.result_expires,
        unknown_task_timeout=cluster.unknown_task_timeout,
        defer_calls_by_name=cluster.defer_calls_by_name,
        priority_order=cluster.priority_order,
        force_acks_late=cluster.force_acks_late,
        log_format=cluster.log_format,
        masked_keys=cluster.masked_keys,
        traces=cluster.traces,
        stock=cluster.stock,
        drills=cluster.drills,
        serializers=cluster.serializers,
        app_backend=cluster.result_backend == "app",
        app_scheduler=cluster.app_scheduler,
        schedule_from_tasks=cluster.schedule_from_tasks,
        app_queues=cluster.app_queues,
        app_exchanges=cluster.app_exchanges,
        tasks=tasks or {},
        node=node,
        own_queues=tuple(cluster.external[node].queues) if node in cluster.external else (),
    )


def _client_certificate(cluster: Cluster, secrets: Secrets, role: str) -> str:
    if cluster.client_certificates == "none":
        return ""

    return client_certificates.of(secrets, role)


def exported(file: ClusterFile) -> ClusterFile:
    """Return ``file`` with the names that its CA certificates have in an export."""
    if file.store_ca_file is None:
        return replace(file, ca_file=file.ca_file and CA_FILE)
    return replace(file, ca_file=Path(file.ca_file).name, store_ca_file=Path(file.store_ca_file).name)


def text(cluster: Cluster, secrets: Secrets, role: str) -> str:
    """Return the content of the cluster file that the service ``role`` reads on a host."""
    return json.dumps(cluster_file(cluster, secrets, role).to_json(), indent=4, sort_keys=True)


def path_of(cluster: Cluster, producer: str) -> Path:
    """Return the path of the file with a producer's connection settings, on the control machine."""
    folder = cluster.state_dir if producer in OWN_PRODUCERS else cluster.state_dir / _PRODUCERS
    return folder / f"{producer}.json"


def path_of_node(cluster: Cluster, node: str) -> Path:
    """Return the path of the file with an external node's connection settings, on the control machine."""
    return path_of(cluster, f"{node}.node")


def write_here(cluster: Cluster, secrets: Secrets, tasks: dict[str, str | None]) -> None:
    """Write a connection file for each producer, external node and for `operator`. Delete obsolete files."""
    files = {path_of(cluster, producer.name): producer.user for producer in cluster.all_producers}
    files |= {path_of_node(cluster, name): NODE + name for name in cluster.exported}
    (cluster.state_dir / _PRODUCERS).mkdir(mode=0o700, exist_ok=True)
    for old in (cluster.state_dir / _PRODUCERS).iterdir():
        if old not in files:
            old.unlink()
    for path, role in {**files, cluster.operator_file: "operator"}.items():
        write(cluster_file(cluster, secrets, role, tasks), path)


def write(file: ClusterFile, path: Path) -> None:
    """Write ``file`` to ``path`` atomically, readable only by its owner."""
    durable.write(path, json.dumps(file.to_json(), indent=1).encode() + b"\n")
