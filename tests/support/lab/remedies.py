"""The faults of the catalogue's entries that need a lab of three hosts. See `clusters.remedies`."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

from clusterkit.ops.config import addresses
from clusterkit.ops.state.credentials import pki
from clusterkit.runtime import client
from tests.support.clusters.remedies import Fault, fault
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.lab.labcluster import LabCluster

FAULTS: dict[str, Fault] = {}
_DROP_IN = "/run/systemd/system/clusterkit-rabbitmq.service.d"
#: Sets the clock of a host's broker 10 minutes ahead. A container shares the machine's real clock.
_FAKE_CLOCK = f"""\
set -e
dpkg -s libfaketime >/dev/null 2>&1 || {{ apt-get -qq update && apt-get -qq install libfaketime; }}
mkdir -p {_DROP_IN}
cat >{_DROP_IN}/clock.conf <<END
[Service]
Environment=LD_PRELOAD=$(ls /usr/lib/*/faketime/libfaketimeMT.so.1)
Environment=FAKETIME=+600 FAKETIME_DONT_FAKE_MONOTONIC=1
END
"""
_RESTART = "systemctl daemon-reload && systemctl restart clusterkit-rabbitmq"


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
def broker_in_maintenance(cluster: LabCluster) -> Iterator[None]:
    cluster.on("h2", f"{cluster.model.home}/bin/rabbitmq-upgrade --quiet drain")
    yield


@fault(FAULTS)
def host_names_lost(cluster: LabCluster) -> Iterator[None]:
    cluster.on("h2", "sed -i '/^# BEGIN clusterkit/,/^# END clusterkit/d' /etc/hosts")
    yield


@fault(FAULTS)
def delays_overdue(cluster: LabCluster) -> Iterator[None]:
    """Only a delay of 16 s is held up, behind a task that arrived while its leader's clock was ahead."""
    group, app = f"'{cluster.model.name}_celery_delayed_4'", cluster.producer()
    lead = (
        f"ra:transfer_leadership({{{group}, node()}}, {{{group}, node()}}),"
        f" ra_leaderboard:lookup_leader({group}) == {{{group}, node()}}."
    )

    def leads() -> bool:
        return (
            cluster.on("h2", f'{cluster.model.home}/bin/rabbitmqctl -q eval "{lead}"', code=None) == "true\n"
        )

    # The kill lets no message expire on the wrong clock.
    correct = f"rm -r {_DROP_IN} && systemctl kill --signal KILL clusterkit-rabbitmq && {_RESTART}"
    with cluster.changed("h2", _FAKE_CLOCK + _RESTART, correct):
        eventually(leads, what="h2 leads the delay queue", cluster=cluster, every=1)
        results = [app.send_task("tasks.probes.echo", [0], countdown=16)]
    eventually(cluster.serves, what="h2 is back", cluster=cluster, every=1)
    results.append(cluster.producer().send_task("tasks.probes.echo", [1], countdown=16))
    yield
    assert [client.wait(result, timeout=WAIT_TIMEOUT) for result in results] == [0, 1]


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
