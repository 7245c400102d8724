"""Query the brokers, worker nodes, result store and hosts, for `cluster status` and `cluster doctor`."""

import contextlib
import json
import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from typing import Any, Final, cast
lazy from collections.abc import Callable, Mapping

from celery import Celery
from kombu.exceptions import OperationalError
from redis.exceptions import RedisError
lazy from redis import Redis

from clusterkit.ops.health import certificates, jobs, rotation, schedule_problems
from clusterkit.ops.health.models import RETIRING, Hosts
from clusterkit.ops.health.preflight import broker as broker_checks
from clusterkit.ops.health.preflight import store as store_checks
from clusterkit.ops.remote import session
from clusterkit.ops.remote.management import STATS_DELAY, Broker, Node, Queue
from clusterkit.ops.remote.replies import listening
from clusterkit.ops.state.credentials import existing
from clusterkit.runtime import client
from clusterkit.runtime.configuration import configure, join, set_publish_deadline
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.replies import ActiveTask, Replies, Stats
from clusterkit.runtime.contract.schedule_keys import PREFIX
from clusterkit.runtime.contract.store_keys import SCAN_COUNT
from clusterkit.runtime.core.publish import connecting
from clusterkit.runtime.core.store import node_reports, paused_queues
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import ClusterUnreachableError
from clusterkit.runtime.monitor import forecast, observe, timetable
from clusterkit.runtime.monitor.catalogue.store_capacity import Forecast
from clusterkit.runtime.monitor.queues import statistics
lazy from clusterkit.ops.health.certificates import Certificates
lazy from clusterkit.ops.health.preflight.report import Check
lazy from clusterkit.ops.inventory.model import Cluster, Group, WorkerNode
lazy from clusterkit.runtime.contract import counters, pauses
lazy from clusterkit.runtime.monitor.catalogue.flushes import Flush
lazy from clusterkit.runtime.monitor.catalogue.service_checks import FailedCheck

type Response = dict[str, Any]

#: Seconds that the status's first attempt waits for a component. Each further attempt waits twice as long.
_FIRST_ATTEMPT: Final = 3.5
#: A query that fails after this fraction of its time was slow, not refused. Three brokers share the time.
_SLOW: Final = 0.25
#: The most seconds that the status waits for worker nodes to reply to a command that the broker has accepted.
_REPLY_TIMEOUT: Final = 2 * _FIRST_ATTEMPT
#: Extra seconds for follow-up queries to worker nodes that have just replied: they are up, but may be busy.
_FOLLOW_UP_TIMEOUT: Final = 3.0
#: Seconds that the first attempt waits for the result store, and for each of its Sentinels in turn.
STORE_TIMEOUT: Final = 1.3
#: Seconds to wait for each request if there is no deadline.
_TIMEOUT: Final = 5.0


@dataclass(frozen=True)
class Worker:
    """A running worker node. ``wanted`` is the node's entry in the inventory, or None if it is not listed."""

    name: str
    wanted: WorkerNode | None
    slots: int
    queues: tuple[str, ...]
    active: tuple[ActiveTask, ...]
    """Running tasks, each with ``time_start`` as a Unix time."""
    waiting: tuple[ActiveTask, ...]
    """Prefetched tasks that have not started."""
    stats: Stats

    @property
    def service(self) -> str:
        """The name of the service that runs this worker node, such as `worker-cpu`."""
        return f"worker-{self.name.partition('@')[0]}"


@dataclass(frozen=True)
class ClusterState:
    """A snapshot of the cluster's state. What an unreachable component would report is empty."""

    cluster: Cluster
    now: float
    """The Unix time at which the queries started."""
    hosts: Hosts
    unknown: tuple[str, ...] = ()
    """The parts that could not be queried: "brokers", "worker nodes" or "queues"."""
    errors: dict[Group, ClusterUnreachableError] = field(default_factory=dict)
    slow: bool = False
    """Whether one of the ``errors`` is a timeout, so that another attempt may succeed."""
    brokers: tuple[Node, ...] = ()
    version: str = ""
    """The RabbitMQ version."""
    erlang: str = ""
    """The Erlang version of the same broker node. Queried only for the doctor."""
    queues: dict[str, Queue] = field(default_factory=dict)
    declared: dict[str, list[Response]] = field(default_factory=dict)
    """The broker's exchanges, bindings and policies, in the format of its definitions."""
    members_down: dict[str, list[str]] = field(default_factory=dict)
    """Running broker node -> the quorum queues whose member on it is down."""
    unchecked: ClusterUnreachableError | None = None
    """Why ``members_down`` is unknown, although the broker listed its queues."""
    broker_checks: tuple[Check, ...] = ()
    store_checks: tuple[Check, ...] = ()
    """Those of the preflight's checks whose result can change while the cluster runs."""
    workers: Replies = field(default_factory=Replies)
    flush: Flush | None = None
    write_error: str = ""
    """The result store's reply to a test write that it rejected."""
    store: Response = field(default_factory=dict)
    """The `INFO` of the result store's master."""
    store_forecast: Forecast = field(default_factory=Forecast)
    store_master: str = ""
    scheduler_export: str = ""
    """The `NodeFile.digest` of the external scheduler that was last active."""
    paused: dict[str, pauses.Pause] = field(default_factory=dict)
    reports: dict[str, counters.Report] = field(default_factory=dict)
    """Worker node -> its latest report, unless it has stopped."""
    clocks: dict[str, int] = field(default_factory=dict)
    """Worker node -> the seconds by which its clock is ahead of this machine's, if it reports that."""
    failed_jobs: tuple[FailedCheck, ...] = ()
    """The checks that running services have failed."""
    observed: tuple[object, ...] = ()
    """Further facts for the catalogue."""
    certificates: Certificates | None = None
    """Collected only for the status. The remaining fields are collected only for the doctor."""
    access: dict[str, list[Response]] = field(default_factory=dict)
    """The broker's definitions, which include its users and permissions."""
    expected_access: dict[str, list[Response]] = field(default_factory=dict)
    log_lengths: dict[str, int | None] = field(default_factory=dict)
    """Quorum queue with unacknowledged or held messages -> `Broker.log_length`."""
    schedule: list[Response] = field(default_factory=list)
    """The definitions of the schedule's entries."""
    tasks: Mapping[str, str | None] = field(default_factory=dict)
    """The release's tasks and their queues. None means the default queue."""
    backed_up: float | None = None
    secrets_changed: float = 0
    """The Unix times of the last backup, and of the last change to the passwords or certificates."""

    @cached_property
    def nodes(self) -> tuple[Worker, ...]:
        """The worker nodes that consume tasks, excluding old nodes that only finish their running tasks."""
        wanted = dict(self.cluster.expected_nodes(self.workers.get("stats", ())))
        return tuple(
            Worker(
                logical(name),
                wanted.get(logical(name)),
                stats["pool"].get("max-concurrency") or 1,
                tuple(queue["name"] for queue in self.workers["active_queues"][name]),
                tuple(self.workers["active"].get(name, ())),
                tuple(self.workers["reserved"].get(name, ())),
                stats,
            )
            for name, stats in self.workers.get("stats", {}).items()
            if self.workers["active_queues"].get(name)
        )

    def queue_of(self, task: str) -> str:
        """Return the queue to which the deployed app routes the task named ``task``."""
        return self.tasks.get(task) or self.cluster.default_queue


def query(
    cluster: Cluster,
    query_hosts: Callable[[], Hosts],
    *,
    doctor: bool = False,
    deadline: float = 0,
    report: Callable[[str], None] = lambda _: None,
) -> ClusterState:
    """Connect to ``cluster`` and `collect` its state. Raise NoClusterError if it was never deployed.

    After a timeout, try again with more time, until ``deadline`` seconds have passed; ``report`` gets a line
    about that. Worker nodes that run but do not reply get one more attempt.
    """
    ends, seconds, hosts = time.monotonic() + deadline, _FIRST_ATTEMPT, cache(query_hosts)
    facts = _attempt(cluster, hosts, seconds, doctor=doctor)
    again = facts.slow or _has_silent_node(facts)
    if again and time.monotonic() < ends:
        report(f"a part of the cluster has not answered yet; trying again for up to {deadline:g} s")
    while again and (left := ends - time.monotonic()) > 0:
        seconds = max(min(2 * seconds, left), _FIRST_ATTEMPT)
        was_slow, facts = facts.slow, _attempt(cluster, hosts, seconds, doctor=doctor)
        # A query that was waiting may fail at once when the brokers give up on a frozen peer.
        again = facts.slow or (was_slow and bool(facts.errors))
    if doctor or facts.errors or facts.unknown:  # the other services cannot work without the servers
        return facts
    services = facts.hosts.services
    stopped = {service.name for service in services if service.state not in {"running", RETIRING}}
    if facts.write_error or stopped:
        # Unhealthy anyway, so do not wait. But the operator must know which replicas have the results, and
        # whether alerts arrive. The latter query goes through the monitor's other services.
        checked = {"valkey"} if stopped & {"proxy", "flower", "prometheus"} else {"valkey", "alertmanager"}
        ends, services = 0, tuple(service for service in services if service.name in checked)
    failed, *others = jobs.check(cluster, services, ends - time.monotonic(), report)
    return replace(facts, failed_jobs=failed.all, observed=(*facts.observed, *others))


def _has_silent_node(found: ClusterState) -> bool:
    answered = {logical(name) for name in found.workers.get("active", ())}
    return bool(found.workers) and any(
        logical(f"{service.name.removeprefix('worker-')}@{service.host}") not in answered
        for service in found.hosts.services
        if service.name.startswith("worker-")
        and service.state == "running"
        and service.host in found.cluster.group("workers")
    )


def _attempt(
    cluster: Cluster, query_hosts: Callable[[], Hosts], seconds: float, *, doctor: bool
) -> ClusterState:
    file = ClusterFile.load(cluster.operator_file)
    app = join(configure(Celery("clusterkit")), file)
    if doctor:
        broker = session.administrator(cluster)
        store = store_client(file, retry_for=_TIMEOUT, timeout=_TIMEOUT)
    else:
        set_publish_deadline(app, seconds)  # a control command is published, too
        broker = session.monitor(cluster)
        broker.timeout = max(broker.timeout, seconds)
        store = store_client(file, retry_for=0, timeout=STORE_TIMEOUT * seconds / _FIRST_ATTEMPT)
    with contextlib.closing(store):
        facts = collect(cluster, app, broker, store, query_hosts, doctor=doctor, seconds=seconds)
    rotations = None if doctor else rotation.observe(cluster, None if "brokers" in facts.unknown else broker)
    return replace(facts, tasks=file.tasks, observed=(*facts.observed, rotations))


def collect(  # noqa: PLR0913 - one client for each component
    cluster: Cluster,
    app: Celery,
    broker: Broker,
    store: Redis,
    query_hosts: Callable[[], Hosts],
    *,
    doctor: bool = False,
    seconds: float = _FIRST_ATTEMPT,
) -> ClusterState:
    """Query all components in parallel, waiting about ``seconds`` for one that is unresponsive.

    With ``doctor``, there is no deadline, and the data that only the doctor's rules need is collected too.
    """
    now, expected = time.time(), len(cluster.expected_nodes())
    took: dict[ClusterUnreachableError, float] = {}

    def timed(function: Callable[[], Any]) -> Any:
        started = time.monotonic()
        try:
            return function()
        except ClusterUnreachableError as error:
            took[error] = max(took.get(error, 0), time.monotonic() - started)
            raise

    def submit(function: Callable[..., Any], *args: Any, **options: Any) -> Future[Any]:
        return pool.submit(timed, partial(function, *args, **options))

    with ThreadPoolExecutor() as pool, contextlib.nullcontext() if doctor else broker.within(seconds):
        brokers = submit(broker.nodes)
        queues = submit(_query_queues, cluster, broker, brokers, doctor=doctor)
        stored = submit(_query_store, cluster, store, doctor=doctor)
        if doctor:
            workers, served = submit(_query_all_workers, app, expected, brokers, queues), None
        else:
            # Without a limit, the query would wait out its timeout.
            workers = submit(query_workers, app, max(expected, 1), seconds)
            served = submit(certificates.check, cluster)
        hosts = query_hosts()  # not in the pool: only the main thread receives Ctrl-C
        retiring = sum(service.state == RETIRING for service in hosts.services)
        if others := retiring + (0 if doctor else _unexpected(cluster, workers, queues)):
            workers = submit(query_workers, app, expected + others, seconds)
    errors: dict[Group, ClusterUnreachableError] = {}
    waits = [0.0]

    def result(future: Future[Any], group: Group) -> Any:
        try:
            return future.result()
        except ClusterUnreachableError as error:
            errors[group] = error  # report only the last error, which is the most specific
            waits.append(took[error])
            return None

    contents, members = result(queues, "brokers"), result(brokers, "brokers")
    replies = None if _alarmed(members or ()) else result(workers, "brokers")
    in_store = result(stored, "results") or {}
    parts = {"brokers": members, "worker nodes": replies, "queues": contents}
    return ClusterState(
        cluster,
        now,
        hosts,
        tuple(name for name, answer in parts.items() if answer is None),
        errors,
        slow=max(waits) >= _SLOW * seconds,
        brokers=members or (),
        workers=replies or Replies(),
        certificates=served.result() if served else None,
        **(contents | _query_replicas(broker) if contents else {}),
        **in_store,
    )


def _unexpected(cluster: Cluster, workers: Future[Replies], queues: Future[Response]) -> int:
    """Return the number of workers that are not on the inventory's hosts, but listen or have replied."""
    # Either may be incomplete: the replies have a limit, and the broker's statistics may be 5 s old.
    names = set() if workers.exception() else set(workers.result()["stats"])
    names.update(() if queues.exception() else listening(queues.result()["queues"]))
    expected = dict(cluster.expected_nodes())
    return sum(logical(name) not in expected for name in names)


def _alarmed(brokers: tuple[Node, ...]) -> bool:
    """Return whether a resource alarm is on. It blocks control commands like any other publish."""
    return any(node.memory_alarm or node.disk_alarm for node in brokers)


def _query_queues(cluster: Cluster, broker: Broker, brokers: Future[Any], *, doctor: bool) -> Response:
    brokers.result()  # selects the broker node that further requests go to
    found: Response = {"version": broker.version()}
    found["queues"] = statistics.with_samples(broker.queues(), broker.listing, broker.vhost)
    found["broker_checks"] = broker_checks.check(cluster, broker, found["queues"]).checks
    if doctor:
        found["erlang"] = broker.get("overview").get("erlang_version", "")
        found["access"] = broker.definitions()
        found["log_lengths"] = {
            name: broker.log_length(name)
            for name, queue in found["queues"].items()
            if queue.members and (queue.unacknowledged or queue.held)
        }
    return found | {"declared": broker.declared()}


def _query_replicas(broker: Broker) -> Response:
    """Query the stopped replicas. This can take 6 s, so it must run outside the deadline."""
    try:
        return {"members_down": members_down(broker)}
    except ClusterUnreachableError as error:
        return {"unchecked": error}


def members_down(broker: Broker) -> dict[str, list[str]]:
    """Map each running broker node to the quorum queues that have a stopped replica on that node.

    The key is UNKNOWN if RabbitMQ does not name the node. A replica counts only if it is still down 6 s
    later, because replicas are briefly down while a node starts or a queue is created or grown.

    Raises:
        ClusterUnreachableError: no broker answers.
    """
    first = broker.members_down()
    if not first:
        return {}
    time.sleep(STATS_DELAY)
    again = broker.members_down()
    return {node: both for node in first if (both := sorted({*first[node]} & {*again.get(node, ())}))}


def _clocks(store: Any, reports: dict[str, counters.Report]) -> dict[str, int]:
    ahead = {
        logical(node): report.clock_ahead
        for node, report in reports.items()
        if report.clock_ahead is not None
    }
    own = node_reports.clock_ahead(store) if ahead else 0
    return {node: round(seconds - own) for node, seconds in ahead.items()}


def _query_store(cluster: Cluster, store: Any, *, doctor: bool) -> Response:
    try:
        store.ping()
        found: Response = {
            "observed": (*observe.of_store(store), schedule_problems.observe(store)),
            "store_master": session.master_of(cluster, store) if cluster.sentinel else "",
            "store_checks": store_checks.check(
                cluster, store, existing.recorded(cluster).store_replicas, doctor=doctor
            ).checks,
            "paused": paused_queues.read(store, cluster.queues),
            "reports": {
                node: report for node, report in node_reports.read(store).items() if not report.final
            },
        }
        if cluster.external_scheduler:
            found["scheduler_export"] = timetable.read(store).get("export", "")
        found["clocks"] = _clocks(store, found["reports"])
        found["store"] = store_checks.info_of(store)
        if forecast.has_enough_data(found["store"]):
            expires = ClusterFile.load(cluster.operator_file).result_expires  # the inventory may be ahead
            found["store_forecast"] = forecast.read(store, found["store"], expires)
        if doctor:
            keys = store.scan_iter(f"{PREFIX}[^:]*", SCAN_COUNT)
            # An entry has no definition if only RedBeat's record of its last run is left.
            entries = [
                json.loads(definition)
                for key in sorted(keys)
                if (definition := store.hget(key, "definition"))
            ]
            return found | {"schedule": entries}
    except RedisError as error:
        raise ClusterUnreachableError(f"the result store did not answer: {error}") from error
    return found | {"write_error": observe.write_test(store).error, "flush": observe.flush(store)}


def _query_all_workers(app: Celery, expected: int, brokers: Future[Any], queues: Future[Any]) -> Replies:
    """Query every worker node that has a control queue, including nodes that are not in the inventory."""
    count = len(listening(queues.result()["queues"]))
    if not count or _alarmed(brokers.result()):
        return {}
    # The broker's statistics may lack a node that has just started.
    return query_workers(app, max(count, expected), doctor=True)


def query_workers(app: Celery, count: int, seconds: float | None = None, *, doctor: bool = False) -> Replies:
    """Return the replies of the first ``count`` worker nodes that answer within ``seconds`` (default: 5).

    Raises:
        ClusterUnreachableError: the broker does not answer.
    """
    wait = min(seconds or _TIMEOUT, _REPLY_TIMEOUT)
    commands: dict[str, tuple[str, ...]] = {"active_queues": (), "active": ()}
    if doctor:  # a worker reports only the task attributes that are set
        commands |= {"reserved": (), "registered": ("time_limit", "priority")}
    # Use a new connection: a pooled one may point to a broker that has since gone down.
    connection = client.connect_broker(app, app.conf.clusterkit_cluster_file, seconds or _TIMEOUT)
    try:
        inspect = partial(app.control.inspect, timeout=wait, connection=connection)
        # Declaring the reply queue takes several round trips, which must not use up the time for replies.
        with connecting.until(connection, seconds and time.monotonic() + seconds + wait):
            stats = inspect(limit=count).stats() or {}
        with connecting.until(connection, seconds and time.monotonic() + seconds + _FOLLOW_UP_TIMEOUT):
            alive = inspect([*stats], limit=len(stats))
            replies = {name: (stats and getattr(alive, name)(*args)) or {} for name, args in commands.items()}
            connection.release()
    except (OperationalError, *connection.connection_errors, *connection.channel_errors) as error:  # type: ignore[misc, unused-ignore]
        raise ClusterUnreachableError(
            f"cannot query the worker nodes through the broker: {error}",
            next_step="check that the broker is running and reachable from this machine",
        ) from error
    finally:
        connection.collect()  # closes it in any state, without blocking
    return cast("Replies", {"stats": stats, **replies})
