"""Entries about the result store's servers: a lost master, damaged files and a long start."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from clusterkit.runtime.monitor import store_election
from clusterkit.runtime.monitor.catalogue import alerts
from clusterkit.runtime.monitor.catalogue.model import Alert, Area, Facts, Finding, entry
from clusterkit.runtime.monitor.catalogue.observations import Unreachable
from clusterkit.runtime.monitor.store_election import Election, Phase, Sentinel, Store
from clusterkit.runtime.remedies import Heals, Manual, Remedy, Repair

_LOST_GUIDE: Final = "docs/troubleshooting.md#a-lost-master-after-a-power-cut"
DAMAGE_GUIDE: Final = "docs/troubleshooting.md#a-damaged-result-store"
_STORE: Final = ("results",)

SENTINEL_CANNOT_FAIL_OVER: Final = Alert(
    "ClusterkitSentinelCannotFailOver",
    "ticket",
    "10m",
    "the Sentinel at {{ $labels.subject }} cannot fail over",
    "It is down, lacks its quorum, or reaches no replica. Losing the store's master may be an outage.",
)
REPLICA_NOT_PROMOTABLE: Final = Alert(
    "ClusterkitStoreReplicaNotPromotable",
    "ticket",
    "10m",
    "the result store's replica at {{ $labels.subject }} cannot be promoted",
    "Its replica-priority is 0. Losing the store's master may be an outage, or lose the last results.",
)


@dataclass(frozen=True)
class Stores:
    """What each server of the result store says about itself, and the Sentinels that have answered."""

    by_host: dict[str, Store]
    sentinels: tuple[Sentinel, ...] = ()

    def host_of(self, address: str) -> str:
        """Return the host that has ``address``, or the address if the inventory does not list it."""
        return next((host for host, store in self.by_host.items() if store.address == address), address)

    @property
    def election(self) -> Election | None:
        """The best replacement for the master, if that is lost and Sentinel cannot replace it."""
        return store_election.elect(list(self.by_host.values()), self.sentinels)

    @property
    def master(self) -> str:
        """The host of the master that the Sentinels have elected, or "" unless that one is serving."""
        latest = store_election.newest(self.sentinels)
        for host, store in self.by_host.items():
            if latest and store.address == latest.master and store.is_master and store.phase == Phase.SERVING:
                return host
        return ""


@dataclass(frozen=True)
class Failover:
    """What the Sentinels tell a monitor, which cannot check the hosts' services as the status does."""

    faults: dict[str, str]
    """The address of a Sentinel -> why it cannot replace the master."""
    not_promotable: tuple[str, ...]
    """The addresses of the replicas that are in sync, but have `replica-priority` 0."""


class Recovery(Enum):
    """Where a store with damaged files gets its data."""

    FROM_MASTER = auto()
    FROM_OWN_FILES = auto()
    #: As an empty master, the store would erase the replicas.
    NOT_YET = auto()


@dataclass(frozen=True)
class StoreDamage:
    """Host -> the log line with which its store has refused its files since it last served."""

    by_host: dict[str, str]

    def recovery(self, stores: Stores) -> Recovery:
        """Return the recovery that loses the least data."""
        if stores.master and stores.master not in self.by_host:
            return Recovery.FROM_MASTER
        others = [store for host, store in stores.by_host.items() if host not in self.by_host]
        if len(others) < len(self.by_host) and all(store.phase == Phase.SILENT for store in others):
            return Recovery.FROM_OWN_FILES
        return Recovery.NOT_YET


def _describe_loss(stores: Stores, election: Election) -> str:
    """Return the sentence about a lost master, with the position of each replica."""
    replicas = ", ".join(
        f"{host} is at {store.position or 'an unknown position'}"
        for host, store in stores.by_host.items()
        if store.phase == Phase.SERVING
    )
    return (
        f"the result store's master on {stores.host_of(election.master)} is lost, and Sentinel promotes no"
        f" replica that has restarted since{f' ({replicas})' if replicas else ''}"
    )


@entry(Area.STORE, Repair, Manual, explains=("store-unreachable",), alerts=(alerts.SOURCE_MISSING,))
def store_master_lost(facts: Facts) -> Iterator[Finding]:
    """The result store's master is down, and its replicas have restarted, so Sentinel promotes none."""
    stores = facts[Stores]
    election = stores.election
    if not election or all(store.phase is Phase.SILENT for store in stores.by_host.values()):
        return  # without any server, the stopped services are the cause
    host = stores.host_of(election.master)
    remedy: Remedy = facts.setup.repair("--yes").worded(
        "the replicas elect a master by themselves after a minute. To end the wait, run"
    )
    if election.doubt:
        advice = f"no replica is known to have every confirmed write ({election.doubt}). Start {host}'s store"
        if election.winner:
            advice += f", or accept the loss with `{facts.setup.repair('--accept-loss').command}`"
        remedy = Manual(f"{advice} ({_LOST_GUIDE})", _LOST_GUIDE)
    yield Finding(_describe_loss(stores, election), remedy, "results")


@entry(
    Area.STORE,
    Repair,
    Manual,
    explains=("store-unreachable", "service-down", "store-replica-out-of-sync"),
    alerts=(alerts.SOURCE_MISSING, alerts.STORE_REPLICA_MISSING),
)
def store_damaged(facts: Facts) -> Iterator[Finding]:
    """A server of the result store cannot start, because one of its files is damaged."""
    damage = facts[StoreDamage]
    recovery = damage.recovery(facts[Stores])
    for host, line in damage.by_host.items():
        remedy = _damage_remedy(facts, host, recovery)
        what = f"the result store on {host} cannot start, because a file is damaged ({line})"
        yield Finding(what, remedy, f"valkey@{host}", host=host, affects=_STORE)


def _damage_remedy(facts: Facts, host: str, recovery: Recovery) -> Remedy:
    setup = facts.setup
    if recovery is Recovery.FROM_MASTER:
        return setup.repair("--yes")
    if recovery is Recovery.NOT_YET:
        return Manual(
            f"do not move its files until another host is the master ({DAMAGE_GUIDE})", DAMAGE_GUIDE
        )
    if setup.backend == "compose":
        folder = f"{setup.home}/valkey/appendonlydir"
        return Manual(
            "there is no intact replica. To start without results, revokes and the schedule's changes, run"
            f" `docker compose --env-file {setup.state_dir}/compose.env run --rm {host} mv --backup=numbered"
            f" -T {folder} {folder}.damaged`, then `{setup.up}` ({DAMAGE_GUIDE})",
            DAMAGE_GUIDE,
        )
    # Without `--yes`, the command shows the loss and asks.
    return setup.repair("--accept-loss").worded("there is no intact replica, so data is lost; run")


@entry(Area.STORE, Heals, explains=("store-unreachable",), alerts=(alerts.SOURCE_MISSING,))
def store_loading(facts: Facts) -> Iterator[Finding]:
    """The result store does not answer, because a server is still loading its data after a start."""
    stores, damaged = facts[Stores], facts[StoreDamage].by_host
    for host, store in stores.by_host.items():
        if store.phase == Phase.LOADING and host not in damaged and "results" in facts[Unreachable].errors:
            what = f"the result store on {host} is loading its data"
            remedy = Heals("it answers once that is done")
            yield Finding(what, remedy, f"valkey@{host}", host=host, affects=_STORE)
