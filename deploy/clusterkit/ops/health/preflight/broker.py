"""Check the broker's policies and limits. RabbitMQ's `management` tag is enough to read them.

Patterns are matched here, because the queues may not exist yet, and their statistics are up to 5 s old.
"""

import contextlib
import json
import re
import shlex
from typing import Any, Final
lazy from collections.abc import Iterable, Iterator, Mapping

from clusterkit.ops.config import topology
from clusterkit.ops.health import problems
from clusterkit.ops.health.preflight.report import Check, Need, Report, Verdict
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, UNLIMITED_DELIVERIES
from clusterkit.runtime.monitor.queues.health import list_names
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.remote.management import Broker, Queue

type Policy = dict[str, Any]

#: Policy keys that neither remove, refuse nor reroute a message.
_HARMLESS: Final = re.compile(
    "ha-.*|max-in-memory-.*|queue-(mode|version|leader-locator|master-locator)|target-group-size"
    "|consumer-.*timeout|delayed-retry-.*"
)
#: Queues that end with their connection or command, and how many the probes (3) and a command's replies need.
_TEMPORARY, _SPARE_QUEUES = re.compile(rf"celeryev|.*pidbox|amq\.gen-|{re.escape(topology.PROBE_PREFIX)}"), 4
#: Flower 2.2 inspects the workers in threads, each with a reply queue and a connection (11 were measured).
_FLOWER_PEAK: Final = 12
#: Celery's exchanges for events, commands and replies, the owner's marker, and RabbitMQ's 7 built-in ones.
_OTHER_EXCHANGES: Final = 11
#: Connections of a worker node (tasks, events, replies, the notifier), and of the scheduler and a command.
_NODE_CONNECTIONS, _OTHER_CONNECTIONS = 4, 4
#: Celery's default `broker_pool_limit`: the connections on which the tasks of one process publish.
_POOL_LIMIT: Final = 10
_PERMISSION: Final = "give the login the tag `policymaker` and access to the virtual host"


def check(cluster: Cluster, broker: Broker, queues: Mapping[str, Queue]) -> Report:
    """Check the settings that can change while the cluster runs. ``queues`` are those that exist.

    Raises:
        ClusterUnreachableError: the HTTP API does not answer.
    """
    user, operator, limits = (
        broker.listing(broker.scoped(kind)) for kind in ("policies", "operator-policies", "vhost-limits")
    )
    budget = _budget(cluster, queues, limits[0]["value"] if limits else {})
    unread = Check("limits", Verdict.UNKNOWN, "the virtual host's limits could not be read", _PERMISSION)
    checks = (
        *of_policies(cluster, broker.vhost, queues, user, operator),
        *([unread] if limits is None else _of_limits(cluster, broker.vhost, budget)),
    )
    return Report(checks, budget)


def of_room(cluster: Cluster, broker: Broker, batches: Iterable[Mapping[str, int]]) -> Report:
    """Check that new worker nodes can connect beside the old ones. Each batch maps its hosts to their cores.

    Raises:
        ClusterUnreachableError: the HTTP API does not answer.
    """
    limits = broker.listing(broker.scoped("vhost-limits"))
    limit = limits[0]["value"].get("max-connections", -1) if limits else -1
    if limit < 0:
        return Report()
    used = len(broker.items(f"{broker.scoped('vhosts')}/connections", "name"))
    needed = _OTHER_CONNECTIONS + max((_connections(cluster, batch) for batch in batches), default=0)
    if used + needed <= limit:
        return Report()
    what = (
        f"virtual host {broker.vhost!r} has {used} of its {limit} connections in use, but the new worker"
        f" nodes need up to {needed} more while the old ones run"
    )
    fix = f"raise `max-connections` to at least {used + needed}, close other clients, or lower `concurrency`"
    return Report((Check("limits", Verdict.REFUSED, what, fix),))


def _connections(cluster: Cluster, cores: Mapping[str, int]) -> int:
    total = 0
    for host, count in cores.items():
        for node in cluster.nodes_on(host):
            slots = node.concurrency_on(count)
            # A process that sends tasks has one more connection, on which it announces them.
            publishers = 2 * slots if node.pool == "prefork" else min(slots, _POOL_LIMIT) + 1
            total += 0 if node.stop_first else _NODE_CONNECTIONS + publishers
    return total


def of_policies(
    cluster: Cluster,
    vhost: str,
    queues: Mapping[str, Queue],
    user: list[Policy] | None,
    operator: list[Policy] | None,
) -> list[Check]:
    """Check the ``user`` and ``operator`` policies (None: unreadable) against clusterkit's queues.

    RabbitMQ applies the matching policy of each kind with the highest priority, and any one of a tie.
    """
    declared = topology.declared(cluster)
    checks: list[Check] = []
    names = [queue["name"] for queue in declared["queues"]]
    ours = {policy["name"]: policy for policy in declared["policies"]}
    for kind, policies in (("policy", user), ("operator policy", operator)):
        if policies is None:
            what = f"the broker did not say whether any {kind} removes messages"
            checks.append(Check("policies", Verdict.UNKNOWN, what, _PERMISSION))
            continue
        own = ours if kind == "policy" else {}
        foreign = [
            policy for policy in policies if policy["pattern"] != own.get(policy["name"], {}).get("pattern")
        ]
        matches = {
            (other["name"], name): _matches(other, name, queues.get(name), kind)
            for other in foreign
            for name in names
        }
        # A deployment resets the priority of its own policy, so only a lowered one counts.
        ranks = {name: policy["priority"] for name, policy in own.items()}
        ranks |= {
            policy["name"]: min(policy["priority"], ranks[policy["name"]])
            for policy in policies
            if policy not in foreign
        }
        for policy in foreign:
            higher = [other["name"] for other in foreign if other["priority"] > policy["priority"]]
            wins = [
                name
                for name in names
                if matches[policy["name"], name] is not False
                and not any(matches[policy, name] for policy in higher)
                and policy["priority"] >= ranks.get(name, policy["priority"])
            ]
            fix = _policy_fix(cluster, vhost, kind, policy)
            checks += (
                Check("policies", verdict, f"the {kind} {policy['name']!r} {what}", fix)
                for verdict, what in _effects(policy, wins, [name for name in wins if name in own], ours)
            )
            # A policy that outranks clusterkit's for a queue has been refused already.
            if own and not own.keys() & set(wins) and _takes_delay_exchange(policy, ranks):
                what = (
                    f"the policy {policy['name']!r} has priority {policy['priority']} and outranks"
                    f" clusterkit's for exchange {topology.DELAY_EXCHANGE}, so delayed tasks would not run"
                )
                checks.append(Check("policies", Verdict.REFUSED, what, fix))
    what = f"no policy or operator policy removes messages from the {len(names)} queues"
    return checks or [Check("policies", Verdict.HOLDS, what)]


def _matches(policy: Policy, name: str, queue: Queue | None, kind: str) -> bool | None:
    """Return whether ``policy`` matches the queue ``name``, or None if it may."""
    if policy["apply-to"] not in {"all", "queues", "quorum_queues"}:
        return False
    if queue and policy["name"] == (queue.policy if kind == "policy" else queue.operator_policy):
        return True
    if (matches := _search(policy["pattern"], name)) is not None:
        return matches
    return False if queue and queue.counted else None


def _takes_delay_exchange(policy: Policy, ranks: Mapping[str, int]) -> bool:
    """Return whether ``policy`` may replace the one that leads due tasks to their queues."""
    return (
        policy["apply-to"] in {"all", "exchanges"}
        and policy["priority"] >= ranks[topology.DELAY_EXCHANGE]
        and _search(policy["pattern"], topology.DELAY_EXCHANGE) is not False
    )


def _search(pattern: str, name: str) -> bool | None:
    # RabbitMQ's patterns are PCRE. Python rejects most other syntax, but would misread a POSIX class.
    with contextlib.suppress(re.error):
        if "[:" not in pattern:
            return bool(re.search(pattern, name))
    return None


def _effects(
    policy: Policy, queues: list[str], replaced: list[str], ours: Mapping[str, Policy]
) -> Iterator[tuple[Verdict, str]]:
    """Yield what ``policy`` does to the ``queues`` that it applies to; ``replaced`` lose their own policy."""
    if replaced:
        what = (
            f"{json.dumps(policy['definition'])} has priority {policy['priority']} and outranks clusterkit's"
            f" for queue {list_names(replaced)}, so dead letters can be dropped"
        )
        yield Verdict.REFUSED, what
        return
    for key, value in policy["definition"].items():
        effects: dict[tuple[Verdict, str], list[str]] = {}
        for name in queues:
            if effect := _effect(key, value, name, ours[name]["definition"] if name in ours else {}):
                effects.setdefault(effect, []).append(name)
        for (verdict, effect_text), names in effects.items():
            yield verdict, f"sets `{key}` to {value} for queue {list_names(names)}, {effect_text}"


def _effect(key: str, value: Any, queue: str, ours: Mapping[str, Any]) -> tuple[Verdict, str] | None:
    """Return what a foreign policy's ``key`` does to ``queue``, whose own policy is ``ours``."""
    if key == "delivery-limit" and not (key in ours and 0 <= value < UNLIMITED_DELIVERIES):
        return None  # nothing consumes a delay queue, and a negative limit is none
    # Of two numbers, RabbitMQ applies the lower.
    is_looser = isinstance(value, int) and key in ours and value >= ours[key]
    if is_looser or _HARMLESS.fullmatch(key) or value in ("reject-publish", "at-least-once", ours.get(key)):
        return None
    if key == "delivery-limit" and queue in {DEAD_LETTERS, FAILED}:
        return Verdict.REFUSED, "so listing failed tasks would delete them"
    if key.startswith("max-length") and queue == FAILED:
        return Verdict.WEAKER, "so failed tasks become dead letters sooner than the inventory says"
    effects = {
        "expires": (Verdict.REFUSED, "so RabbitMQ deletes a queue without consumers, with its tasks"),
        "message-ttl": (Verdict.REFUSED, "so tasks expire while they wait, or run before their ETA"),
        "overflow": (Verdict.REFUSED, "so a full queue drops tasks, and dead-lettering can lose them"),
        "dead-letter": (Verdict.REFUSED, "so delayed tasks may not reach their queue"),
        "max-length": (Verdict.WEAKER, "so a queue is full sooner than the inventory says"),
        "delivery-limit": (Verdict.WEAKER, "so tasks are dead-lettered sooner than the inventory says"),
    }
    unknown = Verdict.UNKNOWN, "and clusterkit does not know the effect"
    return next((effect for prefix, effect in effects.items() if key.startswith(prefix)), unknown)


def _policy_fix(cluster: Cluster, vhost: str, kind: str, policy: Policy) -> str:
    if not cluster.own_broker:
        who = "" if kind == "policy" else "ask the broker's operator to "
        return (
            f"{who}delete it from virtual host {vhost!r} or narrow its pattern {policy['pattern']!r},"
            " or use a virtual host without it"
        )
    if kind == "policy":
        return f"`{problems.up(cluster)}` removes it"
    command = shlex.join(["rabbitmqctl", "clear_operator_policy", "-p", vhost, policy["name"]])
    return problems.on_host(cluster, "brokers", command)


def _budget(cluster: Cluster, existing: Iterable[str], limits: Mapping[str, int]) -> tuple[Need, ...]:
    declared, flowers = topology.declared(cluster), len(cluster.group("monitors"))
    durable = {*(queue["name"] for queue in declared["queues"]), *cluster.app_queues}
    durable |= {name for name in existing if not _TEMPORARY.match(name)}
    # During a release, an old and a new node run side by side, each with a control queue.
    nodes = 2 * (len(cluster.expected_nodes()) + len(cluster.external))
    recorders = len(cluster.group("monitors"))
    needs = {
        "queues": len(durable) + nodes + flowers + recorders + _SPARE_QUEUES,
        "exchanges": len(declared["exchanges"]) + len(cluster.app_exchanges) + _OTHER_EXCHANGES,
        "connections": _NODE_CONNECTIONS * nodes + flowers + recorders + _OTHER_CONNECTIONS,
    }
    known = {name.removeprefix("max-"): limit for name, limit in limits.items() if limit >= 0}
    return tuple(
        Need(name, needed, needed + (0 if name == "exchanges" else flowers * _FLOWER_PEAK), known.get(name))
        for name, needed in needs.items()
    )


def _of_limits(cluster: Cluster, vhost: str, budget: tuple[Need, ...]) -> list[Check]:
    checks = []
    for need in budget:
        if need.limit is None or need.limit >= need.peak:
            continue
        verdict, effect = (
            Verdict.WEAKER,
            f"up to {need.peak}, so Flower, nodes or producers may be turned away",
        )
        if need.resource == "queues" and need.limit < need.needed:
            verdict, effect = (
                Verdict.REFUSED,
                f"{need.needed}, so delayed tasks or new nodes may get no queue",
            )
        what = (
            f"virtual host {vhost!r} has `max-{need.resource}` {need.limit}, but the cluster needs {effect}"
        )
        fix = f"ask the broker's operator to raise it to at least {need.peak}"
        if cluster.own_broker:
            fix = problems.on_host(cluster, "brokers", f"rabbitmqctl clear_vhost_limits -p {vhost}")
        checks.append(Check("limits", verdict, what, fix))
    return checks or [Check("limits", Verdict.HOLDS, "the virtual host's limits allow the cluster's budget")]
