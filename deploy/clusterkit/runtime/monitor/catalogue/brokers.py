"""The broker's nodes, and the replicas of its queues."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

from clusterkit.runtime.monitor.catalogue import alerts
from clusterkit.runtime.monitor.catalogue.model import ALL, Area, Facts, Finding, entry
from clusterkit.runtime.monitor.catalogue.observations import (
    Brokers,
    Deployments,
    Queues,
    Services,
    Unreachable,
)
from clusterkit.runtime.monitor.catalogue.setup import Setup
from clusterkit.runtime.monitor.queues import health
from clusterkit.runtime.monitor.queues.health import list_names
from clusterkit.runtime.monitor.quorum_members import REDUNDANT, UNKNOWN
from clusterkit.runtime.remedies import Heals, Manual, Remedy, Run

ALARM_ADVICE: Final = {
    "memory": "let the workers empty the queues, or give the host more memory",
    "disk": "free up space on the host's disk",
}
_REJOINS: Final = "check the network between the brokers; the node rejoins once it is up and reaches them"
#: While a node is cut off, the others may report its replicas in any state.
_OF_NODE: Final = ("queue-replicas-down", "queue-replicas-missing")


@dataclass(frozen=True)
class MembersDown:
    """Running broker node, or `UNKNOWN` -> the quorum queues whose replica on it is down."""

    by_node: dict[str, list[str]]
    error: str = ""
    """Why they are unknown, although the broker listed its queues."""


def unreachable_advice(setup: Setup, group: str, service: str) -> Manual:
    """Return the advice for the servers of ``group``, which do not answer for no known reason."""
    if not setup.group(group):
        return Manual(
            "check the existing server and the network, and read its log; after a change of its URL or CA,"
            f" run `{setup.up}`"
        )
    # The fault may be on the way to them. Stopping them could cause the outage.
    logs, again = setup.logs(service, *setup.group(group)), setup.run("status", "--timeout", 300)
    return Manual(f"check this machine's network and load, and the log with `{logs}`, then run `{again}`")


@entry(
    Area.BROKER,
    Manual,
    explains=("node-without-heartbeat", "node-not-consuming"),
    alerts=(alerts.SOURCE_MISSING,),
    is_symptom=True,
)
def broker_unreachable(facts: Facts) -> Iterator[Finding]:
    """No node of the broker answers."""
    if error := facts[Unreachable].errors.get("brokers"):
        yield Finding(error, unreachable_advice(facts.setup, "brokers", "rabbitmq"), "brokers", affects=ALL)


def _of_node(facts: Facts, node: str, what: str, remedy: Remedy) -> Finding:
    return Finding(what, remedy, node, facts.setup.broker_hosts.get(node, ""))


@entry(Area.BROKER, Manual, alerts=(alerts.BROKER_ALARM,))
def broker_alarm(facts: Facts) -> Iterator[Finding]:
    """A broker node has a memory or disk alarm, which blocks all publishers."""
    for node in facts[Brokers].nodes:
        what = f"the broker is blocking publishers: {node.name}"
        if node.memory_alarm:  # without its host, whose full disk does not explain it
            yield Finding(f"{what}: memory alarm", Manual(ALARM_ADVICE["memory"]), node.name)
        if node.disk_alarm:
            yield _of_node(facts, node.name, f"{what}: disk alarm", Manual(ALARM_ADVICE["disk"]))


def _is_alive(facts: Facts, node: str) -> bool:
    """Return whether the process of the broker ``node`` is known to run."""
    wanted = (facts.setup.broker_hosts.get(node), "rabbitmq", "running")
    services = facts.get(Services) or Services(())
    return any((service.host, service.name, service.state) == wanted for service in services.all)


@entry(Area.BROKER, Manual, alerts=(alerts.BROKER_MISSING,))
def broker_down(facts: Facts) -> Iterator[Finding]:
    """The other broker nodes do not see a node, whose process is not known to run."""
    setup = facts.setup
    for node in facts[Brokers].nodes:
        if not node.running and not _is_alive(facts, node.name):
            advice = f"start it with `{setup.up}`" if setup.own_broker else "ask the broker's operator"
            if host := setup.broker_hosts.get(node.name):
                advice += f"; if its host is lost, run `{setup.run('broker remove', host)}`"
            what = f"broker node {node.name} is down, or cut off from the others"
            yield _of_node(facts, node.name, what, Manual(advice))


@entry(Area.BROKER, Manual, explains=_OF_NODE, alerts=(alerts.BROKER_MISSING,), is_symptom=True)
def broker_cut_off(facts: Facts) -> Iterator[Finding]:
    """A broker node's process runs, but the other nodes do not see it."""
    advice = Manual(f"read the log with `{facts.setup.logs('rabbitmq')}`, and {_REJOINS}")
    for node in facts[Brokers].nodes:
        if not node.running and _is_alive(facts, node.name):
            what = f"broker node {node.name} is running, but its peers cannot see it and it refuses clients"
            yield _of_node(facts, node.name, what, advice)


@entry(Area.BROKER, Heals, explains=_OF_NODE, alerts=(alerts.BROKER_MISSING, alerts.QUEUE_REPLICAS_DOWN))
def broker_partitioned(facts: Facts) -> Iterator[Finding]:
    """A broker node reports a network partition."""
    for node in facts[Brokers].nodes:
        if node.running and (peers := ", ".join(node.partitioned_from)):
            what = f"broker node {node.name} reports a partition from {peers}"
            yield _of_node(facts, node.name, what, Heals(_REJOINS))


@entry(
    Area.BROKER,
    Run,
    Heals,
    explains=("queue-replicas-down", "port-closed"),
    alerts=(alerts.QUEUE_REPLICAS_DOWN,),
)
def broker_in_maintenance(facts: Facts) -> Iterator[Finding]:
    """A broker node is in maintenance mode, as after an interrupted restart, so it takes no clients."""
    for node in facts[Brokers].nodes:
        if node.running and node.in_maintenance and (host := facts.setup.broker_hosts.get(node.name)):
            remedy: Remedy = facts.setup.run("host start", host).worded()
            if command := (facts.get(Deployments) or Deployments()).other_command:
                remedy = Heals(f"wait for {command}")
            what = f"broker node {node.name} is in maintenance mode, so it takes no clients"
            yield Finding(what, remedy, node.name, host, (host, UNKNOWN))


@entry(Area.BROKER, Run, Manual, no_alert="It follows a change of the inventory.")
def brokers_differ(facts: Facts) -> Iterator[Finding]:
    """The broker has more or fewer nodes than the inventory."""
    setup, names = facts.setup, [node.name for node in facts[Brokers].nodes]
    wanted = len(setup.group("brokers"))
    if not setup.own_broker or wanted in {0, len(names)}:  # a monitor does not know the groups
        return
    remedy: Remedy = setup.up.worded("run", " to join the missing nodes")
    if len(names) > wanted:
        gone = next(name for name in names if name not in setup.broker_hosts)
        # Do not split at the first dot: the host name may contain dots.
        host = gone.partition("@")[2].removesuffix(setup.internal_suffix)
        remedy = Manual(str(setup.run("broker remove", host)))  # it asks, because the inventory may be wrong
    what = f"the broker has {len(names)} nodes ({', '.join(names)}), but the inventory has {wanted}"
    yield Finding(what, remedy, "brokers")


@entry(Area.BROKER, Run, Manual, alerts=(alerts.QUEUE_REPLICAS_DOWN,))
def queue_replicas_down(facts: Facts) -> Iterator[Finding]:
    """A broker node runs, but its replica of a queue is down or has stopped replicating."""
    setup = facts.setup
    for node, queues in facts[MembersDown].by_node.items():
        whose, when = f"broker node {node} runs, but its", "if its disk is full, free up space first; "
        remedy = setup.restart_broker(node, when=when)
        if node == UNKNOWN:
            whose, when = "all broker nodes run, but a", "if a broker's disk is full, free up space first; "
            remedy = setup.restart_broker(
                when=when, after=", which repairs the replica or names the host to restart first"
            )
        elif len(setup.group("brokers")) == 1:  # a restart has no other replica to rebuild a corrupt one from
            guide = "docs/howto/brokers.md#a-single-broker"
            remedy = Manual(f"{remedy}, but save the messages first: {guide}", guide)
        finding = _of_node(facts, node, f"{whose} replica of queue {list_names(queues)} is down", remedy)
        yield replace(finding, seen=f"queues affected: {len(queues)}")


@entry(Area.BROKER, Run, Manual, alerts=(alerts.QUEUE_REPLICAS_DOWN,))
def queue_replicas_missing(facts: Facts) -> Iterator[Finding]:
    """A queue has no replica on one of the cluster's brokers, or fewer than three on an existing broker."""
    setup, nodes = facts.setup, facts[Brokers].nodes
    running, wanted = [node.name for node in nodes if node.running], len(setup.group("brokers")) or REDUNDANT
    missing = health.missing_replicas(facts[Queues].by_name.values(), setup.queues, running, wanted)
    for node, queues in missing.items():
        remedy: Remedy = setup.up.worded()
        if not (setup.own_broker and setup.on_hosts):
            remedy = Manual(f"on a broker, run `rabbitmq-queues add_member --vhost VHOST QUEUE {node}`")
        finding = _of_node(
            facts, node, f"broker node {node} has no replica of queue {list_names(queues)}", remedy
        )
        yield replace(finding, seen=f"broker nodes: {len(nodes)}")


@entry(Area.BROKER, Manual, no_alert="It is a fault of the status's own query.")
def queue_replicas_unchecked(facts: Facts) -> Iterator[Finding]:
    """The broker listed its queues, but did not answer the questions about their replicas."""
    if error := facts[MembersDown].error:
        yield Finding(f"the queues' replicas could not be checked: {error}", Manual("try again"), "brokers")
