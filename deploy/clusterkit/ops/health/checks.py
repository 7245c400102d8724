"""Entry points for checking a running cluster: its services, its status and probe tasks.

Celery and redis-py take half a second to import, which would delay the start of every deployment. The
modules that need those libraries are therefore imported lazily.
"""

import contextlib
import time
from dataclasses import replace
from functools import partial
from typing import Final
lazy from collections.abc import Callable, Collection, Iterable, Mapping

from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.config import routes
from clusterkit.ops.config.servers import Servers
from clusterkit.ops.health.preflight.report import Report
from clusterkit.ops.health.services import TIMEOUT, of_supervisor, of_systemd, timed_out
from clusterkit.ops.remote import replies, session
from clusterkit.ops.state.credentials import secrets
from clusterkit.runtime.contract.schedule_keys import LOCK
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.release.checks.rules import delivery
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.health import facts, metrics, probes, start_errors, status, stores
lazy from clusterkit.ops.health.models import Hosts, ServiceStatus
lazy from clusterkit.ops.health.preflight import broker, preflight
lazy from clusterkit.ops.inventory.model import Cluster, WorkerNode
lazy from clusterkit.ops.remote import logs
lazy from clusterkit.runtime.contract.manifest import Manifest

#: Name of the last phase of a deployment.
PROBE: Final = "Probe tasks"
#: Seconds within which every worker node has to answer a probe on each of its queues.
PROBE_DEADLINE: Final = 180.0
#: Seconds for which the status tries again. While one broker is frozen, the HTTP API of the others blocks
#: until they declare it down: 38 s with RabbitMQ 4.0.5 and the kit's net_ticktime of 30 s.
STATUS_DEADLINE: Final = 60.0
#: Seconds within which a scheduler has to be active. A standby needs up to 35 s to take over.
SCHEDULER_DEADLINE: Final = 90.0
#: Seconds that a host has to reply when a command depends on the result; the status waits less.
_HOST_TIMEOUT: Final = 30
#: Connection timeout in seconds for the second attempt to query a host.
_RECONNECT_TIMEOUT: Final = 10


def services(cluster: Cluster) -> tuple[ServiceStatus, ...]:
    """Return the status of every service on every host.

    The services of an unreachable host are unknown, so it gets one placeholder entry with the name "host".
    """
    return _hosts(cluster, _HOST_TIMEOUT).services


def edited(cluster: Cluster) -> dict[tuple[str, str], list[str]]:
    """Return (host, running service) -> its files that differed from the deployed ones when it started."""
    return _hosts(cluster, _HOST_TIMEOUT).edited


def _hosts(cluster: Cluster, seconds: int) -> Hosts:
    """Query the services of all hosts, giving each host ``seconds`` to accept the connection.

    A short timeout can also expire because a machine is busy, so hosts that time out are queried again with
    a longer timeout.
    """
    if cluster.service_backend == "supervisor":
        return of_supervisor(cluster)
    # The task outlasts the connection's timeout, so that ssh can report a host that is down.
    limits = {"status_connect_seconds": seconds, "status_seconds": seconds + 2}
    outcome = session.query(cluster, "status", limits)
    if slow := timed_out(outcome):
        limits = {"status_connect_seconds": _RECONNECT_TIMEOUT, "status_seconds": _HOST_TIMEOUT}
        # A shared connection to a host that lost power hangs; a new one fails.
        again = session.query(
            cluster, "status", {"status_hosts": slow, "ansible_control_path": "none", **limits}
        )
        outcome = outcome.retried(slow, again)
    return of_systemd(cluster, outcome)


def status_of(
    cluster: Cluster,
    query_hosts: Callable[[], Hosts] | None = None,
    *,
    deadline: float = STATUS_DEADLINE,
    report: Callable[[str], None] = lambda _: None,
    read_logs: logs.Fetch | None = None,
) -> status.Status:
    """Return the status of ``cluster``. Components that time out are tried again for ``deadline`` seconds.

    ``query_hosts`` and ``read_logs``, if given, are called instead of Ansible. Docker Compose needs this.

    Raises:
        NoClusterError: the cluster was never deployed.
    """
    hosts = query_hosts or partial(_hosts, cluster, TIMEOUT)
    state = facts.query(cluster, hosts, deadline=deadline, report=report)
    errors = start_errors.observe(cluster, state.hosts.services, read_logs)
    observed = (*state.observed, *stores.observe(state, read_logs), errors)
    return status.judge(replace(state, observed=observed))


def of_servers(cluster: Cluster, *, own: bool, probe: bool = False) -> Report:
    """Check the servers that clusterkit installs (``own``), or else the existing ones: `preflight.check`."""
    if own not in {cluster.own_broker, cluster.own_store}:
        return Report()

    return preflight.check(Servers(cluster, secrets.of(cluster)), own=own, probe=probe)


def require(cluster: Cluster, *, own: bool, probe: bool = False) -> Report:
    """Return `of_servers`. Raise `PreflightError` if a check is refused."""
    report = of_servers(cluster, own=own, probe=probe)
    report.refuse()
    return report


def require_room(cluster: Cluster, batches: Iterable[Mapping[str, int]]) -> None:
    """Raise `PreflightError` if the broker would refuse the connections of new nodes: `broker.of_room`."""
    with contextlib.suppress(ClusterUnreachableError):  # `require` reports that, and `up` may repair it
        broker.of_room(cluster, session.administrator(cluster), batches).refuse()


def priority_notes(cluster: Cluster, manifest: Manifest) -> list[str]:
    """Return a note if the running broker ignores the app's priorities, or on its `priority_order: redis`."""
    if manifest.get("urgent") or cluster.priority_order == "redis":
        # A warning must not fail the deployment; the steps that need the broker report an outage.
        with contextlib.suppress(ClusterUnreachableError):
            version = session.monitor(cluster).version()
            if cluster.priority_order == "redis":
                return [f"priority_order: on RabbitMQ {version}, {delivery.order_on(version, manifest)}"]
            return routes.ignored_priorities(manifest["urgent"], version)
    return []


def check(cluster: Cluster, deadline: float) -> probes.Probes:
    """Send test tasks through every queue to every worker node, and wait up to ``deadline`` seconds."""
    nodes = replies.expected(cluster)
    nodes += cluster.absent(dict(nodes))
    return probes.probe(session.operator_app(cluster), cluster, deadline=deadline, nodes=nodes)


def verify(  # noqa: PLR0913 - an option by name
    cluster: Cluster,
    progress: Progress,
    advice: Callable[[probes.Probes], str],
    but: Collection[str] = (),
    watch: Callable[[Collection[str]], None] = lambda _: None,
    *,
    nodes: list[tuple[str, WorkerNode]] | None = None,
) -> probes.Probes:
    """Check that every worker node runs a test task from each of its queues, at the end of a deployment.

    ``advice`` returns the next step to show if some nodes did not answer. The queues in ``but`` are skipped.
    `probes.probe` describes ``watch`` and ``nodes``.

    Raises:
        ClusterUnhealthyError: a worker node did not answer.
    """
    progress.start(PROBE)
    app = session.operator_app(cluster)
    metrics.expect(cluster, app.backend.client)
    result = probes.probe(
        app,
        cluster,
        deadline=PROBE_DEADLINE,
        report=progress.doing,
        but=but,
        accept_busy=True,
        watch=watch,
        nodes=nodes,
    )
    if not result.complete:
        raise ClusterUnhealthyError(
            "not every worker node answered:\n  " + "\n  ".join(result.describe_missing()),
            next_step=advice(result),
        )
    return result


def verify_scheduler(cluster: Cluster, progress: Progress, advice: str) -> None:
    """Wait until a scheduler holds the lock, which only its ticks renew. Ignore external and skipped ones.

    Raises:
        ClusterUnhealthyError: none does within `SCHEDULER_DEADLINE`. ``advice`` is the next step.
        ClusterUnreachableError: the result store does not answer.
    """
    hosts = ", ".join(host for host in cluster.group("schedulers") if host not in cluster.skipped)
    ends = time.monotonic() + SCHEDULER_DEADLINE
    with session.store(cluster) as store:
        while hosts and not store.exists(LOCK):
            if time.monotonic() > ends:
                what = f"no scheduler is active on {hosts}, so periodic tasks are not sent"
                raise ClusterUnhealthyError(what, next_step=advice)
            progress.doing("waiting for an active scheduler")
            time.sleep(0.2)
