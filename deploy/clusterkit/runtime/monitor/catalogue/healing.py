"""The minutes after a boot or a failover, in which the cluster recovers without a command."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from clusterkit.runtime.contract.x_death import NOTIFICATIONS
from clusterkit.runtime.monitor import store_election
from clusterkit.runtime.monitor.catalogue import alerts
from clusterkit.runtime.monitor.catalogue.model import ENTRIES, Area, Facts, Finding, diagnose, entry
from clusterkit.runtime.monitor.catalogue.observations import RETIRING, Services, Unreachable, WriteTest
from clusterkit.runtime.monitor.catalogue.store_servers import Stores
from clusterkit.runtime.monitor.store_election import Phase
from clusterkit.runtime.remedies import Heals

#: Seconds after a boot in which a host's servers wait for absent peers (`PATIENCE`), start and catch up.
_BOOT: Final = 240
#: The states of a service that its host will start, or has started.
_STARTS: Final = frozenset({"running", "starting", "backoff", RETIRING})
_OF_FAILOVER: Final = (
    "store-unreachable", "store-rejects-writes", "store-replica-out-of-sync", "store-replica-not-promotable",
    "sentinel-cannot-fail-over",
)  # fmt: skip
_OF_BOOT: Final = (
    *_OF_FAILOVER, "service-down", "service-not-working", "broker-unreachable", "broker-down",
    "broker-cut-off", "queue-replicas-down", "node-silent", "node-waits-for-store", "queue-without-consumer",
    "notifier-missing", "scheduler-missing",
)  # fmt: skip


@dataclass(frozen=True)
class Boots:
    """Host -> the seconds since it has booted."""

    by_host: dict[str, int]


@entry(Area.SERVICES, Heals, explains=_OF_BOOT, no_alert="Its symptoms have alerts.")
def hosts_booting(facts: Facts) -> Iterator[Finding]:
    """Hosts have booted in the last 4 minutes, and their services do not all work yet."""
    setup = facts.setup
    stuck = {service.host for service in facts[Services].all if service.state not in _STARTS}
    booted = {host: age for host, age in facts[Boots].by_host.items() if age < _BOOT and host not in stuck}
    if not booted:
        return
    affects = {*booted, *(group for group in ("brokers", "results") if booted.keys() & {*setup.group(group)})}
    if "brokers" in affects:  # the nodes of all hosts reconnect
        affects |= {*setup.queues, NOTIFICATIONS, *setup.group("workers")} - stuck
    if booted.keys() & {*setup.group("schedulers"), *setup.group("results")}:
        affects.add("scheduler")
    unexplained = diagnose(facts, (other for other in ENTRIES.values() if other.id != "hosts-booting"))
    if any(each.id in _OF_BOOT and affects & {each.subject, each.host} for each in unexplained):
        what = f"the cluster is recovering, because {', '.join(booted)} booted {min(booted.values())} s ago"
        remedy = Heals(f"wait; this takes up to {_BOOT // 60} minutes from the boot")
        yield Finding(what, remedy, "cluster", affects=tuple(sorted(affects)))


def _failover(stores: Stores) -> str:
    """Return how far the replacement of the master has got, or "" if nothing shows that one is under way."""
    majority = len(stores.by_host) // 2 + 1
    running = [store for store in stores.by_host.values() if store.phase in {Phase.SERVING, Phase.LOADING}]
    latest = store_election.newest(stores.sentinels)
    if latest is None or min(len(running), len(stores.sentinels)) < majority or stores.election:
        return ""
    if stores.master:
        linked = [
            store
            for store in running
            if store.master == latest.master and (store.is_linked or store.phase == Phase.LOADING)
        ]
        return (
            f"{stores.master} is the master, and its replicas connect" if len(linked) + 1 >= majority else ""
        )
    if any(sentinel.suspects_master or sentinel.is_failing_over for sentinel in stores.sentinels):
        return f"Sentinel is replacing the master on {stores.host_of(latest.master)}"
    return ""


@entry(Area.STORE, Heals, explains=_OF_FAILOVER, alerts=(alerts.SOURCE_MISSING,))
def store_failing_over(facts: Facts) -> Iterator[Finding]:
    """The result store takes no writes during a failover, for which a majority of its servers runs."""
    error = (facts.get(WriteTest) or WriteTest("")).error
    is_interrupted = "results" in facts[Unreachable].errors or "good replicas" in error
    if is_interrupted and (stage := _failover(facts[Stores])):
        logs = facts.setup.logs("valkey-sentinel", *facts.setup.group("results"))
        remedy = Heals(f"wait; if it takes more than a few minutes, read `{logs}`")
        yield Finding(f"the result store is recovering: {stage}", remedy, "results")
