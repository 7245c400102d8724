"""The problems that a broker's own phase reveals. Without it, each looks like a fault of the network."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from clusterkit.runtime.monitor.broker_phase import PATIENCE, Phase
from clusterkit.runtime.monitor.catalogue import alerts
from clusterkit.runtime.monitor.catalogue.model import ALL, Area, Facts, Finding, entry
from clusterkit.runtime.monitor.catalogue.observations import Brokers, Services, Unreachable
from clusterkit.runtime.remedies import Heals, Manual, Repair

#: What the other brokers and the status say about a node that does not serve.
_SYMPTOMS: Final = ("broker-down", "broker-cut-off", "broker-unreachable", "port-closed")
_ALERTS: Final = (alerts.BROKER_MISSING,)
#: Seconds after a broker's start in which its healer may not have recorded the new phase yet.
_UNRECORDED: Final = 60


@dataclass(frozen=True)
class Phases:
    """Broker host -> the phase that its healer has last recorded, or that the broker has just reported."""

    by_host: dict[str, Phase]
    waiting_majority: tuple[str, ...] | None = None
    """The hosts of `broker_phase.waiting_majority`; None if the brokers were not asked for their peers."""


def _hosts_in(facts: Facts, phase: Phase) -> list[str]:
    """Return the hosts in ``phase``, except those that the cluster lists as running: a phase is 10 s old."""
    brokers = facts.get(Brokers)
    running = (
        {facts.setup.broker_hosts.get(node.name) for node in brokers.nodes if node.running} if brokers else ()
    )
    return [host for host, own in facts[Phases].by_host.items() if own == phase and host not in running]


def _about(facts: Facts, host: str, what: str, remedy: Heals | Manual) -> Finding:
    # One node explains an unreachable cluster only if no other says that it serves.
    affects = () if Phase.SERVING in facts[Phases].by_host.values() else ("brokers",)
    return Finding(f"the broker on {host} {what}", remedy, host, host, affects)


@entry(Area.BROKER, Repair, explains=_SYMPTOMS, alerts=_ALERTS)
def brokers_waiting(facts: Facts) -> Iterator[Finding]:
    """A majority of the brokers has restarted, and waits for a broker that has not returned."""
    phases = facts[Phases]
    if phases.waiting_majority is None:
        waiting = _hosts_in(facts, Phase.WAITING)
        absent = [host for host, phase in phases.by_host.items() if phase == Phase.UNKNOWN]
        is_blocked = bool(absent) and 2 * len(waiting) > len(phases.by_host)
    else:
        waiting = list(phases.waiting_majority)
        absent = [host for host in phases.by_host if host not in waiting] or ["a former member"]
        is_blocked = bool(waiting)
    if is_blocked:
        yield Finding(
            f"the brokers on {', '.join(waiting)} do not start, because they wait for {', '.join(absent)}",
            facts.setup.repair("--yes").worded(
                f"after {PATIENCE} s they start by themselves, if they know which of them ran longest. To end"
                f" the wait, start {', '.join(absent)}, or run"
            ),
            "brokers",
            affects=ALL,
        )


@entry(Area.BROKER, Manual, explains=_SYMPTOMS, alerts=_ALERTS)
def broker_lacks_peers(facts: Facts) -> Iterator[Finding]:
    """A broker has restarted, and cannot reach enough other brokers to start."""
    if not any(brokers_waiting.find(facts)):
        advice = Manual("start the other brokers, and check the network between them", "howto/brokers.md")
        for host in _hosts_in(facts, Phase.WAITING):
            yield _about(facts, host, "waits for the other brokers", advice)


@entry(Area.BROKER, Heals, explains=_SYMPTOMS, alerts=_ALERTS)
def broker_paused(facts: Facts) -> Iterator[Finding]:
    """A broker takes no clients, because it cannot reach a majority of the brokers."""
    advice = Heals("it resumes when it reaches them; check those brokers, and the network between them")
    for host in _hosts_in(facts, Phase.PAUSED):
        yield _about(facts, host, "has paused, because it cannot reach a majority of the brokers", advice)


@entry(Area.BROKER, Heals, Manual, explains=(*_SYMPTOMS, "queue-replicas-down"), alerts=_ALERTS)
def broker_database_stopped(facts: Facts) -> Iterator[Finding]:
    """A broker runs without its database, usually after a full disk."""
    advice: Heals | Manual = Heals("its host restarts it as soon as the disk has room")
    if len(facts[Phases].by_host) == 1:
        advice = Manual(
            f"free space on the disk, then run `{facts.setup.repair().command}`", "howto/brokers.md"
        )
    # With Khepri, the other brokers still list such a node as running.
    for host, phase in facts[Phases].by_host.items():
        if phase == Phase.DATABASE_STOPPED:
            yield _about(facts, host, "runs, but its database has stopped", advice)


def _just_started(facts: Facts) -> list[str]:
    """Return the hosts whose broker has just started and does not serve, although no phase says why."""
    brokers, phases = facts.get(Brokers), facts[Phases].by_host
    if brokers:
        absent = {facts.setup.broker_hosts.get(node.name) for node in brokers.nodes if not node.running}
    else:
        absent = set(phases) if "brokers" in (facts.get(Unreachable) or Unreachable()).errors else set()
    return [
        service.host
        for service in (facts.get(Services) or Services(())).all
        if (service.name, service.state) == ("rabbitmq", "running")
        and service.uptime < _UNRECORDED
        and service.host in absent
        and phases.get(service.host) in {Phase.UNKNOWN, Phase.SERVING}
    ]


@entry(Area.BROKER, Heals, explains=_SYMPTOMS, alerts=_ALERTS)
def broker_booting(facts: Facts) -> Iterator[Finding]:
    """A broker is starting."""
    advice = Heals(f"wait; if it takes more than a few minutes, read `{facts.setup.logs('rabbitmq')}`")
    for host in (*_hosts_in(facts, Phase.BOOTING), *_just_started(facts)):
        yield _about(facts, host, "is starting", advice)
