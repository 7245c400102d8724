"""Reaches a cluster that runs: its Celery app, RabbitMQ's HTTP API, playbooks that only look, its state."""

from __future__ import annotations

import contextlib
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from celery import Celery

from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.config import cluster_files, routes, urls
from clusterkit.ops.remote import metrics, playbook, status
from clusterkit.ops.remote import probes as probing
from clusterkit.ops.remote.management import Broker
from clusterkit.ops.remote.services import ANSWER, Hosts, of_supervisor, of_systemd, timed_out
from clusterkit.ops.state import secrets as secret_store
from clusterkit.runtime import client, configure
from clusterkit.runtime._compat import apps
from clusterkit.runtime._config.cluster_file import ClusterFile
from clusterkit.runtime._setup import join
from clusterkit.runtime._store import backend
from clusterkit.runtime.errors import ClusterUnreachableError

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.ops.common.progress import Progress
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.remote.probes import Probes
    from clusterkit.ops.remote.status import ServiceStatus, Status
    from clusterkit.ops.state.secrets import Role

#: The last phase of a deployment.
PROBE: Final = "Probe tasks"
#: Seconds within which every worker node has to answer a probe on each of its queues.
PROBE_DEADLINE: Final = 180.0
#: Seconds that a host has to answer when a command needs to know, and not a person who looks.
_PATIENCE: Final = 30
#: Seconds that the second attempt to ask a host may take to connect.
_RECONNECT: Final = 10
#: Seconds that the result store may be silent while the status asks; each of its Sentinels, one by one.
_STORE: Final = 1.3


def ask(cluster: Cluster, name: str, variables: dict[str, Any]) -> playbook.Outcome:
    """Run a playbook that only looks; hosts that cannot be reached are in the outcome's failures."""
    return playbook.run(cluster, name, {**base_variables(cluster), **variables}, partial=True)


def services(cluster: Cluster) -> tuple[ServiceStatus, ...]:
    """Return the services of every host as its service manager sees them; a host that is away is one line."""
    return _hosts(cluster, _PATIENCE).services


def _hosts(cluster: Cluster, seconds: int) -> Hosts:
    """Query all hosts; each has ``seconds`` to accept the connection.

    A short timeout also expires when this machine or the host is only busy. Hosts that time out are therefore
    queried again with a long one.
    """
    if cluster.service_backend == "supervisor":  # this machine's, and nobody else's
        return of_supervisor(cluster)
    # The task outlasts the connection's timeout, so that ssh can report a host that is down.
    limits = {"status_connect_seconds": seconds, "status_seconds": seconds + 2}
    outcome = ask(cluster, "status", limits)
    if slow := timed_out(outcome):
        limits = {"status_connect_seconds": _RECONNECT, "status_seconds": _PATIENCE}
        # A shared connection to a host that lost power hangs; a new one fails.
        again = ask(cluster, "status", {"status_hosts": slow, "ansible_control_path": "none", **limits})
        outcome = outcome.retried(slow, again)
    return of_systemd(cluster, outcome)


def operator_app(cluster: Cluster) -> Celery:
    """Return a bare Celery app with the operator's identity.

    Raises:
        NoClusterError, ClusterUnreachableError: not brought up, or it does not answer.
    """
    return client.connect(path=cluster.state_dir / "operator.json")


def status_of(cluster: Cluster, ask_hosts: Callable[[], Hosts] | None = None) -> Status:
    """Return the state of ``cluster``, as far as it answers within seconds.

    ``ask_hosts`` is for a cluster whose services no host of the inventory has.

    Raises:
        NoClusterError: it was never brought up.
    """
    file = ClusterFile.load(cluster.state_dir / "operator.json")
    app = join(configure(Celery("clusterkit")), file)
    apps.hold(app, clusterkit_publish_deadline=status.DEADLINE)  # a control command is published, too
    with (
        monitor(cluster) as broker,
        contextlib.closing(backend.client(file, patience=0, timeout=_STORE)) as store,
    ):
        return status.collect(cluster, app, broker, store, ask_hosts or partial(_hosts, cluster, ANSWER))


def monitor(cluster: Cluster) -> Broker:
    """Return RabbitMQ's HTTP API as the user that may look and change nothing."""
    return _broker(cluster, "monitor")


def administrator(cluster: Cluster) -> Broker:
    """Return RabbitMQ's HTTP API as the user that may change everything."""
    return _broker(cluster, "operator")


def _broker(cluster: Cluster, role: Role) -> Broker:
    password = secret_store.of(cluster).broker[role]
    ca_file = str(cluster.state_dir / cluster_files.CA_FILE) if cluster.tls else ""
    return Broker(urls.brokers(cluster), role, password, ca_file)


def store_master(cluster: Cluster) -> str:
    """Return the host whose result store is the master; the cluster's addresses are resolved.

    Raises:
        redis.exceptions.RedisError: no Sentinel answers, or none knows a master.
    """
    if not cluster.sentinel:
        return cluster.group("results")[0]
    file = ClusterFile.load(cluster.state_dir / "operator.json")
    with contextlib.closing(backend.client(file, patience=backend.PATIENCE)) as store:
        return status.master_of(cluster, store)


def remarks(cluster: Cluster, manifest: dict[str, Any]) -> list[str]:
    """Return what to tell whoever deploys a release: what its app says and does not count here."""
    found = routes.remarks(cluster, manifest)
    if manifest.get("urgent"):
        # A remark ends no deployment: whatever needs the broker says itself that it is away.
        with contextlib.suppress(ClusterUnreachableError), monitor(cluster) as broker:
            found += routes.ignored_priorities(manifest["urgent"], broker.version())
    return found


def check(cluster: Cluster, deadline: float) -> Probes:
    """Probe every queue of every worker node; each has ``deadline`` seconds to answer."""
    return probing.probe(operator_app(cluster), cluster, deadline=deadline)


def prove(cluster: Cluster, progress: Progress, advice: Callable[[Probes], str]) -> Probes:
    """Probe every queue of every worker node, as the last phase of a deployment.

    ``advice`` says what helps when some did not answer.

    Raises:
        ClusterUnhealthyError: a worker node did not answer.
    """
    progress.start(PROBE)
    app = operator_app(cluster)
    metrics.expect(cluster, app.backend.client)
    probes = probing.probe(app, cluster, deadline=PROBE_DEADLINE, report=progress.doing, busy_will_do=True)
    if not probes.complete:
        raise ClusterUnhealthyError(
            "not every worker node answered:\n  " + "\n  ".join(probes.describe_missing()),
            next_step=advice(probes),
        )
    return probes


def base_variables(cluster: Cluster) -> dict[str, Any]:
    """Return the variables that every playbook needs."""
    variables: dict[str, Any] = {
        "cluster": cluster.to_ansible(),
        "service_backend": cluster.service_backend,
        "service_home": str(cluster.home),
        "service_log_directory": str(cluster.home / "log"),
        "service_supervisor_bin": str(Path(sys.executable).parent),
    }
    if cluster.service_backend == "supervisor":
        # Private to the checkout means Ansible's scratch files too.
        variables["ansible_remote_tmp"] = str(cluster.state_dir / "ansible" / "tmp")
    else:
        variables["ansible_become"] = True
    return variables
