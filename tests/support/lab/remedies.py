"""The faults of the catalogue's entries that need a lab of three hosts. See `clusters.remedies`."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

from clusterkit.ops.config import addresses
from clusterkit.ops.state.credentials import pki
from tests.support.clusters.remedies import Fault, fault
from tests.support.harness import eventually
from tests.support.lab.labcluster import LabCluster

FAULTS: dict[str, Fault] = {}


@fault(FAULTS)
def certificate_expires(cluster: LabCluster) -> Iterator[None]:
    cluster.install_expiring_certificate("h1", timedelta(days=30))
    yield


@fault(FAULTS)
def certificate_untrusted(cluster: LabCluster) -> Iterator[None]:
    now, home = datetime.now(UTC), cluster.model.home
    issued = pki._issue("h2", addresses.identities(cluster.model)["h2"], pki._new_ca(now), now)
    # First, because rabbitmqctl logs in with the same files.
    reload = "timer:apply_after(10000, ssl, clear_pem_cache, [])."
    cluster.on("h2", f"{home}/bin/rabbitmqctl --quiet eval '{reload}'")
    for name, text in {"cert": issued.certificate, "key": issued.key}.items():
        cluster.on("h2", f"cat >{home}/rabbitmq/tls/{name}.pem <<'END'\n{text}END")
    yield


@fault(FAULTS)
def queue_replicas_missing(cluster: LabCluster) -> Iterator[None]:
    broker = cluster.broker()
    node = max(node.name for node in broker.nodes())
    cluster.on(
        "h1", f"{cluster.model.home}/bin/rabbitmq-queues --vhost {broker.vhost} delete_member cpu {node}"
    )
    yield


@fault(FAULTS)
def queue_replicas_down(cluster: LabCluster) -> Iterator[None]:
    call = f"ra:stop_server(quorum_queues, {{'{cluster.model.name}_cpu', node()}})."
    cluster.on("h2", f'{cluster.model.home}/bin/rabbitmqctl --quiet eval "{call}"')
    yield


@fault(FAULTS)
def host_skipped(cluster: LabCluster) -> Iterator[None]:
    with cluster.stopped("h3"):
        cluster.make("cluster-release", "SKIP_UNREACHABLE=yes")
    eventually(lambda: all(node.running for node in cluster.broker().nodes()), what="h3 is back", every=1)
    yield


@fault(FAULTS)
def brokers_differ(cluster: LabCluster) -> Iterator[None]:
    cluster.lab("lab-destroy", "HOST=h3")
    cluster.lab("lab-up")
    cluster.make("broker-remove", "HOST=h3")
    yield
