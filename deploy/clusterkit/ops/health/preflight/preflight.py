"""Check a cluster's broker and result store before the app is deployed."""

import contextlib
from typing import Final
lazy from collections.abc import Callable, Iterator

from celery import Celery
from redis.exceptions import RedisError

from clusterkit.ops.config import broker_versions, cluster_files
from clusterkit.ops.health.preflight import broker, probes, store
from clusterkit.ops.health.preflight.report import Check, Report, Verdict
from clusterkit.ops.remote import session
from clusterkit.runtime import client
from clusterkit.runtime.configuration import configure, join
from clusterkit.runtime.core.config import capabilities
from clusterkit.runtime.core.store.connection import describe_store, store_client
from clusterkit.runtime.errors import ClusterUnreachableError
lazy from clusterkit.ops.config.servers import Servers

#: Seconds for each request.
_TIMEOUT: Final = 30.0


def check(servers: Servers, *, own: bool, probe: bool = False) -> Report:
    """Check those of the cluster's servers that clusterkit installs (``own``), or else the existing ones.

    ``probe`` also tests the broker with temporary queues, unless one of its settings is refused.

    Raises:
        ClusterUnreachableError: an existing server does not answer. For an own one, the checks are unknown.
        PreflightError: the broker is not RabbitMQ.
    """
    cluster, report = servers.cluster, Report()
    parts: tuple[tuple[str, bool, Callable[[], Report]], ...] = (
        ("broker", cluster.own_broker, lambda: _of_broker(servers, probe=probe)),
        ("store", cluster.own_store, lambda: _of_store(servers)),
    )
    for name, is_own, run in parts:
        try:
            report += run() if is_own == own else Report()
        except ClusterUnreachableError as error:
            if not own:
                raise
            report += Report((Check(name, Verdict.UNKNOWN, str(error), cluster.command("status")),))
    return report if own else report + Report(tuple(_of_logins(servers)))


def _of_broker(servers: Servers, *, probe: bool) -> Report:
    cluster, api = servers.cluster, session.broker_of(servers, "operator")
    api.timeout = _TIMEOUT
    version = api.version()
    # A shared login has every permission.
    if not servers.shared_login and (what := broker_versions.external_problem(version, cluster.external)):
        fix = "upgrade RabbitMQ to a later patch release"
        return Report((Check("external-nodes", Verdict.REFUSED, what, fix),))
    if api.listing(f"{api.scoped('queues')}?columns=name") is None:
        what = f"virtual host {api.vhost!r} does not exist yet, or the login has no access to it"
        return Report((Check("broker", Verdict.UNKNOWN, what, f"`{cluster.command('up')}` checks it"),))
    queues = api.queues()
    report = broker.check(cluster, api, queues)
    if probe and not report.refused:
        file = cluster_files.cluster_file(cluster, servers.secrets, "operator")
        connection = client.connect_broker(join(configure(Celery("preflight")), file), file, probes.TIMEOUT)
        try:
            missing = max(report.budget[0].needed - len(queues), 1)
            report += Report(tuple(probes.Probes(cluster, api, connection).run(missing)))
        finally:
            connection.collect()  # unlike close(), this does not wait for the broker
    return report if cluster.own_broker else report + Report(tuple(_out_of_reach(servers, version)))


def _out_of_reach(servers: Servers, version: str) -> Iterator[Check]:
    """Yield the guarantees that depend on an existing broker's configuration file or load balancer."""
    yield Check(
        "delays-on-restart",
        Verdict.UNKNOWN,
        "with RabbitMQ's default dead-letter retry, a restart can make delayed tasks 6 minutes late",
        "if you can, set `dead_letter_worker_publisher_confirm_timeout` to 5000 in advanced.config",
    )
    yield Check(
        "node-limits",
        Verdict.UNKNOWN,
        "the broker's limits on the connections of a node or a login cannot be read",
        "compare them with the budget",
    )
    if "consumer-timeout" not in capabilities.of(version).policy_keys:
        what = f"RabbitMQ {version} takes no consumer timeout from a policy, so long tasks may run twice"
        yield Check(
            "long-tasks", Verdict.UNKNOWN, what, "set `consumer_timeout` above the longest `time_limit`"
        )
    if solo := [node.name for node in servers.cluster.worker_nodes if node.pool == "solo"]:
        what = (
            f"node {', '.join(solo)} is silent during a task, so a proxy's idle timeout reruns longer tasks"
        )
        yield Check("long-tasks", Verdict.WEAKER, what, "use `pool: prefork` with `concurrency: 1`")


def _of_store(servers: Servers) -> Report:
    file = cluster_files.cluster_file(servers.cluster, servers.secrets, "operator")
    try:
        with contextlib.closing(store_client(file, retry_for=0, timeout=_TIMEOUT)) as connection:
            return store.check(servers.cluster, connection, None)
    except RedisError as error:
        raise ClusterUnreachableError(
            f"the result store at {describe_store(file)} did not answer: {error}",
        ) from error


def _of_logins(servers: Servers) -> Iterator[Check]:
    for what in servers.lost_separation():
        yield Check("separation", Verdict.WEAKER, what)
    given = servers.secrets.existing
    urls = {"broker_url": given.broker, "broker_api_url": given.api} if given.broker_url else {}
    for key, url in (urls | ({"result_url": given.store} if given.result_url else {})).items():
        if url.is_exposed:
            what = f"{key} does not use TLS, so the password and the data cross the network unencrypted"
            yield Check("encryption", Verdict.WEAKER, what)
