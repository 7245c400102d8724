"""Read the catalogue's facts from the servers. The status, Flower and the exporter share these functions."""

from __future__ import annotations

import json
import timeit
from typing import TYPE_CHECKING, Any, Protocol, cast

from redis.exceptions import RedisError

from clusterkit.runtime.contract import chord_records, counters, queue_watch, schedule_keys
from clusterkit.runtime.contract.store_keys import WRITE_TEST
from clusterkit.runtime.core.store import chord_state, hangs, node_reports, paused_queues
from clusterkit.runtime.errors import ClusterkitError
from clusterkit.runtime.monitor import timetable
from clusterkit.runtime.monitor.catalogue.brokers import MembersDown
from clusterkit.runtime.monitor.catalogue.deployments import Deployer
from clusterkit.runtime.monitor.catalogue.flushes import Flush
from clusterkit.runtime.monitor.catalogue.hosts import Clocks, FullDisks
from clusterkit.runtime.monitor.catalogue.model import Facts, Finding, Severity, diagnose, flatten
from clusterkit.runtime.monitor.catalogue.observations import (
    Brokers,
    Expected,
    Paused,
    Queues,
    Reports,
    StoreInfo,
    Unreachable,
    WriteTest,
)
from clusterkit.runtime.monitor.catalogue.setup import Setup
from clusterkit.runtime.monitor.catalogue.tasks import MissedRuns, OverdueChords, Schedule
from clusterkit.runtime.monitor.catalogue.topology import HeldMessages, OverdueDelays, RetainedLogs
from clusterkit.runtime.monitor.catalogue.workers import Hangs
from clusterkit.runtime.monitor.queues import backlog, health, statistics
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.monitor.quorum_members import members_down
from clusterkit.runtime.monitor.rabbitmq_api import ERRORS
from clusterkit.runtime.util.host_capacity import is_full

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    import redis

    from clusterkit.runtime.monitor.queues.statistics import Node, Queue


class Broker(Protocol):
    """The parts of RabbitMQ's HTTP API that a monitor uses."""

    vhost: str

    def queues(self) -> dict[str, Queue]:
        """Return all queues by name."""

    def nodes(self) -> tuple[Node, ...]:
        """Return all broker nodes."""

    def query(self, path: str) -> Any:
        """GET ``path`` from RabbitMQ's HTTP API and return the JSON body, or None if the request fails."""


def of_store(store: redis.Redis) -> Iterator[object]:
    """Yield the facts in the result ``store`` that every consumer reads. Its errors propagate."""
    yield Hangs(hangs.read(store))
    yield backlog.read(store)
    yield missed_runs(store)
    yield overdue_chords(store)
    yield overdue_delays(store)
    yield RetainedLogs(_watched(store, queue_watch.RETAINED))
    deployer, lease = cast("list[bytes | None]", store.mget([counters.DEPLOYER, counters.DEPLOYER_LEASE]))
    if deployer is not None:
        yield Deployer(readable(deployer.decode(errors="replace")), is_alive=lease is not None)


def missed_runs(store: redis.Redis) -> MissedRuns:
    """Return the periodic tasks that have missed a run."""
    entries = timetable.entries(store)
    return MissedRuns(
        {entry["name"]: timetable.relative(entry["due"]) for entry in entries if entry["missed"]}
    )


def overdue_chords(store: redis.Redis) -> OverdueChords:
    """Return the chords that are overdue, or have expired."""
    overdue = chord_state.due(store, chord_records.OVERDUE)
    return OverdueChords(
        tuple(readable(record.body) for _, record, _ in overdue if record),
        tuple(readable(group_id) for group_id, record, _ in overdue if not record),
        overdue[0][2] if overdue else 0,
    )


def overdue_delays(store: redis.Redis) -> OverdueDelays:
    """Return the delay queues that the exporter has found overdue."""
    return OverdueDelays(_watched(store, queue_watch.OVERDUE))


def _watched(store: redis.Redis, key: str) -> Any:
    return json.loads(cast("bytes | None", store.get(key)) or "{}")


def write_test(store: redis.Redis) -> WriteTest:
    """Write to ``store``. One that is out of memory still answers reads, but tasks cannot save results."""
    try:
        store.set(WRITE_TEST, "", px=1)
    except RedisError as error:
        return WriteTest(str(error))
    return WriteTest("")


def flush(store: redis.Redis) -> Flush | None:
    """Time a flush of ``store``, or return None if it rejects writes."""
    try:
        return Flush(_fastest(lambda: store.set(WRITE_TEST, "", px=1)) - _fastest(store.ping))
    except RedisError:
        return None


def _fastest(request: Callable[[], object]) -> float:
    """Return the seconds of the fastest of a few requests, which has waited least for other clients."""
    return min(timeit.repeat(request, number=1, repeat=5))


def expected(store: redis.Redis) -> Expected:
    """Return what the last deployment has started."""
    record = node_reports.expected(store)
    addresses = tuple(address for _, name, address, _ in record.get("servers", ()) if name == "results")
    return Expected(
        record.get("nodes", {}), record.get("external", {}), record.get("scheduler", False), addresses
    )


def setup_of(names: Collection[str], started: Expected) -> Setup:
    """Return what a monitor knows of the inventory. ``names`` are the task queues."""
    nodes = [*started.external.values(), *((queues, False) for queues in started.nodes.values())]
    # A queue needs no consumer if all its nodes may scale to zero.
    served = (name for name in names if {optional for queues, optional in nodes if name in queues} != {True})
    return Setup(queues=tuple(names), served_queues=tuple(served))


def queue_problems(store: redis.Redis, names: Collection[str], queues: dict[str, Queue]) -> list[Finding]:
    """Return the problems of the task queues ``names``, and of the queues for failures."""
    reports, paused = Reports.of(node_reports.read(store)), Paused(tuple(paused_queues.read(store, names)))
    facts = Facts(setup_of(names, expected(store)), Queues(queues), reports, paused)
    return [finding for finding in flatten(diagnose(facts)) if finding.severity is Severity.PROBLEM]


def of_cluster(
    read_broker: Callable[[], Iterable[object]],
    store: redis.Redis,
    names: Collection[str],
    writer: redis.Redis | None = None,
) -> list[object]:
    """Return the facts that a monitor has without asking a host or a worker. ``names`` are the task queues.

    A server that does not answer is a fact too, so this raises none of their errors. ``read_broker``
    returns `of_broker`, and ``writer`` is a client of the store that may write.
    """
    facts: list[object] = [Setup(queues=tuple(names), served_queues=tuple(names))]
    errors = {}
    try:
        facts += read_broker()
    except (ClusterkitError, *ERRORS):
        errors["brokers"] = "the broker does not answer"
    try:
        facts += [*_for_monitors(store, names), *((write_test(writer), flush(writer)) if writer else ())]
    except (ClusterkitError, RedisError):
        errors["results"] = "the result store does not answer"
    return [*facts, Unreachable(errors)]


def of_broker(broker: Broker) -> tuple[Brokers, Queues, MembersDown, HeldMessages]:
    """Return the facts about ``broker``. Its errors propagate."""
    nodes, queues = broker.nodes(), statistics.with_samples(broker.queues(), broker.query, broker.vhost)
    running = [node.name for node in nodes if node.running]
    down = members_down(statistics.memberships(queues.values()), running, broker.query, broker.vhost)
    held = health.not_forwarded(queues.values())
    return Brokers(nodes), Queues(queues), MembersDown(down), HeldMessages(held)


def _for_monitors(store: redis.Redis, names: Collection[str]) -> Iterator[object]:
    """Yield `of_store`, and substitutes for what the status learns from the inventory and the hosts."""
    started = expected(store)
    info: Any = store.info("memory", "replication", "clients")
    yield from (started, setup_of(names, started), StoreInfo(info))
    yield Schedule(is_active=bool(store.exists(schedule_keys.LOCK)))
    yield Paused(tuple(paused_queues.read(store, names)))
    yield (reports := Reports.of(node_reports.read(store)))
    yield from _of_hosts({node.partition("@")[2]: report for node, report in reports.by_node.items()})
    yield from of_store(store)


def _of_hosts(reports: dict[str, counters.Report]) -> Iterator[object]:
    yield Clocks({host: round(report.clock_ahead or 0) for host, report in reports.items()})
    disks = [
        (host, int(report.host["disk_free_bytes"]), int(report.host["disk_size_bytes"]))
        for host, report in reports.items()
        if report.host
    ]
    yield FullDisks(tuple((host, "", free) for host, free, size in disks if is_full(free, size)))
