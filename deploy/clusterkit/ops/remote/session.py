"""Entry points to a running cluster: its Celery app, RabbitMQ's HTTP API, read-only playbooks and status.

Celery and redis-py take half a second to import, which would delay the start of every deployment. Functions
therefore import the modules that need those libraries on first use.
"""

# ruff: noqa: PLC0415

from __future__ import annotations

import contextlib
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.config import cluster_files, routes, urls
from clusterkit.ops.remote import playbook, problems
from clusterkit.ops.remote.management import Broker
from clusterkit.ops.remote.services import TIMEOUT, of_supervisor, of_systemd, timed_out
from clusterkit.ops.state import secrets
from clusterkit.runtime._config.cluster_file import ClusterFile
from clusterkit.runtime.errors import ClusterUnreachableError

if TYPE_CHECKING:
    from collections.abc import Callable

    from celery import Celery

    from clusterkit.ops.common.progress import Progress
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.remote import probes, status
    from clusterkit.ops.remote.models import Hosts, ServiceStatus
    from clusterkit.ops.state.secrets import Role

#: Name of the last phase of a deployment.
PROBE: Final = "Probe tasks"
#: Seconds within which every worker node has to answer a probe on each of its queues.
PROBE_DEADLINE: Final = 180.0
#: Seconds that a host has to reply when a command depends on the result; the status waits less.
_HOST_TIMEOUT: Final = 30
#: Connection timeout in seconds for the second attempt to query a host.
_RECONNECT_TIMEOUT: Final = 10
#: Seconds that the status waits for the result store, and for each of its Sentinels in turn.
_STORE_TIMEOUT: Final = 1.3


def query(cluster: Cluster, name: str, variables: dict[str, Any]) -> playbook.Outcome:
    """Run the read-only playbook ``name``. Unreachable hosts are returned in the outcome's ``failures``."""
    return playbook.run(cluster, name, {**base_variables(cluster), **variables}, partial=True)


def services(cluster: Cluster) -> tuple[ServiceStatus, ...]:
    """Return the status of every service on every host.

    The services of an unreachable host are unknown, so it gets one placeholder entry with the name "host".
    """
    return _hosts(cluster, _HOST_TIMEOUT).services


def _hosts(cluster: Cluster, seconds: int) -> Hosts:
    """Query the services of all hosts, giving each host ``seconds`` to accept the connection.

    A short timeout can also expire because a machine is busy, so hosts that time out are queried again with
    a longer timeout.
    """
    if cluster.service_backend == "supervisor":
        return of_supervisor(cluster)
    # The task outlasts the connection's timeout, so that ssh can report a host that is down.
    limits = {"status_connect_seconds": seconds, "status_seconds": seconds + 2}
    outcome = query(cluster, "status", limits)
    if slow := timed_out(outcome):
        limits = {"status_connect_seconds": _RECONNECT_TIMEOUT, "status_seconds": _HOST_TIMEOUT}
        # A shared connection to a host that lost power hangs; a new one fails.
        again = query(cluster, "status", {"status_hosts": slow, "ansible_control_path": "none", **limits})
        outcome = outcome.retried(slow, again)
    return of_systemd(cluster, outcome)


def operator_app(cluster: Cluster) -> Celery:
    """Return a Celery app without tasks, connected as `operator`, the user that may send control commands.

    Raises:
        NoClusterError: the cluster was never deployed.
        ClusterUnreachableError: the cluster does not answer.
    """
    from clusterkit.runtime import client

    return client.connect(path=cluster.state_dir / "operator.json")


def status_of(cluster: Cluster, query_hosts: Callable[[], Hosts] | None = None) -> status.Status:
    """Return the status of ``cluster``, waiting only a few seconds for unresponsive components.

    ``query_hosts``, if given, is called instead of Ansible to list the services. Docker Compose needs this.

    Raises:
        NoClusterError: the cluster was never deployed.
    """
    from celery import Celery

    from clusterkit.ops.remote import status
    from clusterkit.runtime._compat import apps
    from clusterkit.runtime._setup import configure, join
    from clusterkit.runtime._store.connection import store_client

    file = ClusterFile.load(cluster.state_dir / "operator.json")
    app = join(configure(Celery("clusterkit")), file)
    apps.hold(app, clusterkit_publish_deadline=status.DEADLINE)  # a control command is published, too
    with (
        monitor(cluster) as broker,
        contextlib.closing(store_client(file, retry_for=0, timeout=_STORE_TIMEOUT)) as store,
    ):
        return status.collect(cluster, app, broker, store, query_hosts or partial(_hosts, cluster, TIMEOUT))


def monitor(cluster: Cluster) -> Broker:
    """Return a client of RabbitMQ's HTTP API, logged in as the read-only user."""
    return _broker(cluster, "monitor")


def administrator(cluster: Cluster) -> Broker:
    """Return a client of RabbitMQ's HTTP API, logged in as the administrator."""
    return _broker(cluster, "operator")


def _broker(cluster: Cluster, role: Role) -> Broker:
    password = secrets.of(cluster).broker[role]
    ca_file = str(cluster.state_dir / cluster_files.CA_FILE) if cluster.tls else ""
    return Broker(urls.brokers(cluster), role, password, ca_file)


def store_master(cluster: Cluster) -> str:
    """Return the host that runs the Redis master. The host addresses in ``cluster`` must be IP addresses.

    Raises:
        redis.exceptions.RedisError: no Sentinel answers, or no Sentinel knows a master.
    """
    from clusterkit.ops.remote import status
    from clusterkit.runtime._store.connection import RETRY_TIMEOUT, store_client

    if not cluster.sentinel:
        return cluster.group("results")[0]
    file = ClusterFile.load(cluster.state_dir / "operator.json")
    with contextlib.closing(store_client(file, retry_for=RETRY_TIMEOUT)) as store:
        return status.master_of(cluster, store)


def remarks(cluster: Cluster, manifest: dict[str, Any]) -> list[str]:
    """Return warnings if the cluster ignores any of the app's Celery settings or task priorities."""
    found = routes.remarks(cluster, manifest)
    if manifest.get("urgent"):
        # A warning must not fail the deployment; the steps that need the broker report an outage.
        with contextlib.suppress(ClusterUnreachableError), monitor(cluster) as broker:
            found += routes.ignored_priorities(manifest["urgent"], broker.version())
    return found


def degraded(manifest: dict[str, Any]) -> list[str]:
    """Return a warning if the release with this ``manifest`` has an untested Celery version."""
    return [str(one) for one in problems.of_degraded(manifest.get("degraded", {}))]


def check(cluster: Cluster, deadline: float) -> probes.Probes:
    """Send test tasks through every queue to every worker node, and wait up to ``deadline`` seconds."""
    from clusterkit.ops.remote import probes

    return probes.probe(operator_app(cluster), cluster, deadline=deadline)


def verify(cluster: Cluster, progress: Progress, advice: Callable[[probes.Probes], str]) -> probes.Probes:
    """Check that every worker node runs a test task from each of its queues, at the end of a deployment.

    ``advice`` returns the next step to show if some nodes did not answer.

    Raises:
        ClusterUnhealthyError: a worker node did not answer.
    """
    from clusterkit.ops.remote import metrics, probes

    progress.start(PROBE)
    app = operator_app(cluster)
    metrics.expect(cluster, app.backend.client)
    result = probes.probe(app, cluster, deadline=PROBE_DEADLINE, report=progress.doing, accept_busy=True)
    if not result.complete:
        raise ClusterUnhealthyError(
            "not every worker node answered:\n  " + "\n  ".join(result.describe_missing()),
            next_step=advice(result),
        )
    return result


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
        # A private cluster keeps Ansible's temporary files inside the checkout too.
        variables["ansible_remote_tmp"] = str(cluster.state_dir / "ansible" / "tmp")
    else:
        variables["ansible_become"] = True
    return variables
