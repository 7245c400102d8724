"""Compare the broker's queues, exchanges, bindings and policies with the inventory."""

import re
from collections import defaultdict
from typing import Any, Final
lazy from collections.abc import Collection, Iterable

from clusterkit.ops.config import topology
from clusterkit.ops.config.topology import DELAY_EXCHANGE, EXCHANGE
from clusterkit.ops.remote.definitions import due_bypasses
from clusterkit.ops.remote.replies import listening
from clusterkit.runtime.contract import app_queues
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.queues import DUE_EXCHANGE, REVOKES
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.core.config.capabilities import fitted
from clusterkit.runtime.monitor.catalogue.topology import Topology
lazy from clusterkit.ops.health.facts import ClusterState
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.remote.management import Queue

#: Queues for delays, control commands, events, dead-letter notifications, failed tasks and probes.
INTERNAL_QUEUES: Final = re.compile(
    rf"celery_delayed_|celeryev|.*pidbox|amq\.gen-|{re.escape(NOTIFICATIONS)}|{re.escape(FAILED)}$"
    rf"|{re.escape(topology.PROBE_PREFIX)}"
)

type Declared = dict[str, list[dict[str, Any]]]


def belongs_to_app(cluster: Cluster, queue: Queue) -> bool:
    """Return whether ``queue`` is one of the app's own (`app_queues`), and so holds no tasks."""
    # A task queue that has left the inventory keeps its policy, and may match a `*`.
    had_tasks = queue.settings.get("dead-letter-exchange") == DEAD_LETTERS
    names = (*cluster.app_queues, *cluster.app_exchanges)
    return not had_tasks and app_queues.grants(names, queue.name, cluster.queues)


def compare(facts: ClusterState) -> Topology:
    """Return how the broker's contents differ from the inventory."""
    cluster, queues, declared = facts.cluster, facts.queues, facts.declared
    wanted = fitted(topology.declared(cluster), facts.version)
    _accept_longer_timeouts(wanted, declared)
    _accept_larger_defaults(cluster, wanted, declared)
    policies = [_policy_key(policy) for policy in declared["policies"]]
    bypasses = (binding["routing_key"].removeprefix("#.") for binding in due_bypasses(declared, wanted))
    others = (
        name
        for name in queues
        if name not in {*cluster.queues, DEAD_LETTERS} and not INTERNAL_QUEUES.match(name)
    )
    return Topology(
        missing=tuple(_missing(wanted, cluster, queues, declared)),
        different=tuple(
            policy["name"] for policy in wanted["policies"] if _policy_key(policy) not in policies
        ),
        without_revokes=_without_revokes(cluster, queues, declared["bindings"]),
        bypassed=tuple(sorted(bypasses)),
        unlisted=tuple(name for name in sorted(others) if not belongs_to_app(cluster, queues[name])),
        deleted=tuple(unbound_delay_targets(declared["bindings"])),
    )


def _accept_longer_timeouts(wanted: Declared, declared: Declared) -> None:
    """Raise the wanted consumer timeouts to the broker's. A release may need less, but changes no policy."""
    policies = {
        policy["name"]: policy["definition"].get("consumer-timeout", 0) for policy in declared["policies"]
    }
    for policy in wanted["policies"]:
        if needed := policy["definition"].get("consumer-timeout"):
            policy["definition"]["consumer-timeout"] = max(needed, policies.get(policy["name"], 0))


def _accept_larger_defaults(cluster: Cluster, wanted: Declared, declared: Declared) -> None:
    """Raise the default limits of the failed tasks to the broker's. Only a deployment knows the disks."""
    chosen = {"max-length": cluster.failed_max_length, "max-length-bytes": cluster.failed_max_mib}
    least = {policy["name"]: policy["definition"] for policy in wanted["policies"]}[FAILED]
    actual = {policy["name"]: policy["definition"] for policy in declared["policies"]}.get(FAILED, {})
    least.update({key: max(least[key], actual.get(key, 0)) for key in chosen if not chosen[key]})


def _missing(wanted: Declared, cluster: Cluster, queues: Collection[str], declared: Declared) -> list[str]:
    exchanges = {exchange["name"] for exchange in declared["exchanges"]}
    missing = [
        f"exchange {exchange['name']}"
        for exchange in wanted["exchanges"]
        if exchange["name"] not in exchanges
    ]
    missing += [
        f"queue {queue['name']}"
        for queue in wanted["queues"]
        if queue["name"] not in {*queues, *cluster.queues}
    ]
    bindings = {_binding_key(binding) for binding in declared["bindings"]}
    missing += [
        f"binding {binding['source']} -> {binding['destination']}"
        for binding in wanted["bindings"]
        if _binding_key(binding) not in bindings
        and binding["source"] in exchanges
        and binding["destination"] in (queues if binding["destination_type"] == "queue" else exchanges)
    ]
    return missing


def _without_revokes(
    cluster: Cluster, queues: dict[str, Queue], bindings: list[dict[str, Any]]
) -> tuple[str, ...]:
    """Return the worker nodes whose control queue has lost its binding, as with a deleted task exchange."""
    # A queue that was deleted since `queues` were listed has no bindings at all.
    unbound = {binding["destination"] for binding in bindings}
    unbound -= {binding["destination"] for binding in bindings if binding["routing_key"] == REVOKES}
    names = listening(
        {name: queue for name, queue in queues.items() if name in unbound and queue.type == "quorum"}
    )
    return tuple(name for name, _ in cluster.expected_nodes(names) if name in map(logical, names))


def _policy_key(policy: dict[str, Any]) -> list[Any]:
    return [policy[key] for key in ("name", "pattern", "apply-to", "definition")]


def _binding_key(binding: dict[str, Any]) -> tuple[str, ...]:
    return tuple(binding[key] for key in ("source", "destination", "destination_type", "routing_key"))


def unbound_delay_targets(bindings: Iterable[dict[str, Any]]) -> list[str]:
    """Return the names of deleted queues that due tasks are still routed to."""
    keys = defaultdict(set)
    for binding in bindings:
        keys[binding["source"], binding["destination_type"]].add(binding["routing_key"])
    delayed = keys[DUE_EXCHANGE, "queue"] | keys[DELAY_EXCHANGE, "exchange"]
    return sorted(key.removeprefix("#.") for key in delayed - keys[EXCHANGE, "queue"])
