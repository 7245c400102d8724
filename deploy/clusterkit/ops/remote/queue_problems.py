"""What is wrong with what the broker holds: its queues, exchanges, bindings and policies, and old queues."""

from __future__ import annotations

import re
import time
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.config import topology
from clusterkit.ops.config.topology import DELAY_EXCHANGE, EXCHANGE
from clusterkit.ops.inventory import loader
from clusterkit.ops.remote.problems import Problem, restart, restart_broker, up
from clusterkit.runtime._config.capabilities import fitted
from clusterkit.runtime._config.x_death import DEAD_LETTERS, NOTICES
from clusterkit.runtime._util.quorum_members import UNKNOWN
from clusterkit.runtime.errors import ClusterUnreachableError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.remote.management import Broker, Holdings, Queue

#: Queues that Celery makes for delays, control commands and events, and the kit for notices of dead letters.
CELERYS_OWN: Final = re.compile(r"celery_delayed_|celeryev|.*pidbox|" + re.escape(NOTICES))
#: Seconds after which the broker has counted a queue's messages anew: it does every 5 s.
COUNTED: Final = 6.0
#: Names in a line; the command that helps says all.
_NAMES: Final = 3

Declared = dict[str, list[dict[str, Any]]]


@dataclass(frozen=True)
class Found:
    """What is wrong, and what is worth a look although nothing is."""

    problems: list[Problem]
    remarks: list[Problem]


def look(cluster: Cluster, broker: Broker, holdings: Holdings, consumed: Collection[str]) -> Found:
    """Compare what ``broker`` holds with the inventory; worker nodes say that they take from ``consumed``."""
    queues, there = holdings.queues, holdings.declared
    old = [*_old(cluster, queues), *_deleted(cluster, queues, there["bindings"])]
    letters = queues[DEAD_LETTERS].ready if DEAD_LETTERS in queues else 0
    wait = Problem(f"{letters} dead letters, which no worker could run", cluster.make("dlq-list"))
    return Found(
        [
            *_missing(fitted(topology.declared(cluster), holdings.version), cluster, queues, there),
            *_of_tasks(cluster, queues, consumed),
            *_notices(cluster, queues),
            *_full(cluster, queues, there["policies"]),
            *_held(cluster, broker, queues),
            *_degraded(cluster, broker),
            *(problem for problem, waits in old if waits),
        ],
        [*([wait] if letters else []), *(problem for problem, waits in old if not waits)],
    )


def _missing(wanted: Declared, cluster: Cluster, queues: Collection[str], there: Declared) -> list[Problem]:
    """Return what is ``wanted`` and the broker lacks. Bindings go with their queue or exchange."""
    exchanges = {exchange["name"] for exchange in there["exchanges"]}
    lacking = [f"exchange {one['name']}" for one in wanted["exchanges"] if one["name"] not in exchanges]
    lacking += [f"queue {one['name']}" for one in wanted["queues"] if one["name"] not in queues]
    bindings = {_ends(binding) for binding in there["bindings"]}
    lacking += [
        f"binding {one['source']} -> {one['destination']}"
        for one in wanted["bindings"]
        if _ends(one) not in bindings
        and one["source"] in exchanges
        and one["destination"] in (queues if one["destination_type"] == "queue" else exchanges)
    ]
    policies = {policy["name"]: policy["definition"] for policy in there["policies"]}
    other = [
        f"policy {one['name']}"
        for one in wanted["policies"]
        if policies.get(one["name"]) != one["definition"]
    ]
    problems = [Problem(f"{_some(lacking)} not declared", up(cluster))] if lacking else []
    return problems + ([Problem(f"{_some(other)} not as the inventory says", up(cluster))] if other else [])


def _ends(binding: dict[str, Any]) -> tuple[str, ...]:
    return tuple(binding[key] for key in ("source", "destination", "destination_type", "routing_key"))


def _some(names: Iterable[str]) -> str:
    every = list(dict.fromkeys(names))
    more = f" and {len(every) - _NAMES} more" if len(every) > _NAMES else ""
    return f"{', '.join(every[:_NAMES])}{more} {'is' if len(every) == 1 else 'are'}"


def _of_tasks(cluster: Cluster, queues: dict[str, Queue], consumed: Collection[str]) -> list[Problem]:
    problems = []
    for queue in (queues[name] for name in cluster.queues if name in queues):
        if queue.type != "quorum" and not cluster.stock:
            remove = cluster.make("queue-remove", QUEUE=queue.name, TO="NEW")
            problems.append(
                Problem(
                    f"queue {queue.name} is a {queue.type} queue, not a quorum queue",
                    f"give it a new name in the inventory, {up(cluster)}, then {remove}",
                )
            )
        # The broker's own count is up to five seconds old, and 0 right after a restart: workers know better.
        elif queue.counted and not queue.consumers and queue.name not in consumed:
            problems.append(Problem(f"queue {queue.name} has no consumer", _consume(cluster, queue.name)))
    return problems


def _consume(cluster: Cluster, queue: str) -> str:
    """Return what has worker nodes take tasks from ``queue``."""
    nodes = [f"worker-{node.name}" for node in cluster.worker_nodes if queue in node.queues and node.hosts]
    if not nodes:
        return _undrain(cluster, queue)
    return f"{up(cluster)}; if its worker node runs: {restart(cluster, *nodes)}"


def _undrain(cluster: Cluster, queue: str) -> str:
    """Return what has a host work again that takes tasks from ``queue``, when all of those are drained."""
    whole = loader.load(str(cluster.directory), cluster.root)
    nodes = [node for node in whole.worker_nodes if queue in node.queues]
    return cluster.make("cluster-undrain", HOST=nodes[0].hosts[0])


def _notices(cluster: Cluster, queues: dict[str, Queue]) -> list[Problem]:
    notices = queues.get(NOTICES)
    if not notices or not notices.ready or notices.consumers:
        return []
    # One of a host's worker nodes has its notifier, and which is not known here.
    nodes = [f"worker-{node.name}" for node in cluster.worker_nodes if node.hosts]
    return [
        Problem(
            f"the callers of {notices.ready} dead letters wait: no worker host runs a notifier, which each"
            " worker node starts",
            restart(cluster, *nodes) if nodes else _undrain(cluster, cluster.default_queue),
        )
    ]


def _full(cluster: Cluster, queues: dict[str, Queue], policies: list[dict[str, Any]]) -> list[Problem]:
    """Return the queues that take no more messages."""
    most = {policy["name"]: policy["definition"].get("max-length") for policy in policies}
    problems = []
    for queue in (queues[name] for name in (*cluster.queues, DEAD_LETTERS) if name in queues):
        limit = most.get(queue.name)
        if limit is None or queue.ready < limit:
            continue
        if queue.name == DEAD_LETTERS:
            what = "what dies now stays in its own queue"
            helps = f"{cluster.make('dlq-list')}, then dlq-replay or dlq-drop"
        else:
            what = "publishers are refused"
            helps = f"more worker processes, or a higher max_length in the inventory and {up(cluster)}"
        problems.append(Problem(f"queue {queue.name} is full with {queue.ready} messages, and {what}", helps))
    return problems


def _held(cluster: Cluster, broker: Broker, queues: dict[str, Queue]) -> list[Problem]:
    """Return the queues with dead letters that cannot leave them; one that is on its way is no problem."""
    suspects = {
        name for name, queue in queues.items() if queue.held and not name.startswith("celery_delayed_")
    }
    if not suspects:
        return []
    time.sleep(COUNTED)
    again = broker.queues()
    return [
        Problem(
            f"{again[name].held} dead letters cannot leave queue {name}",
            f"{up(cluster)} declares what is missing; {cluster.make('dlq-drop')} makes room",
        )
        for name in sorted(suspects & again.keys())
        if again[name].held
    ]


def members_down(broker: Broker) -> dict[str, list[str]]:
    """Return running node -> the quorum queues whose member on it stays down.

    The node is UNKNOWN if RabbitMQ does not name it.

    Takes COUNTED seconds if any is down: members are also down briefly while a node starts or a queue is
    created or grown, and the statistics lag.

    Raises:
        ClusterUnreachableError: no broker answers.
    """
    first = broker.members_down()
    if not first:
        return {}
    time.sleep(COUNTED)
    again = broker.members_down()
    return {node: both for node in first if (both := sorted({*first[node]} & {*again.get(node, ())}))}


def of_members(cluster: Cluster, node: str, queues: list[str]) -> Problem:
    """Return the problem of a running broker ``node`` whose members of ``queues`` are down."""
    if node == UNKNOWN:
        return Problem(
            f"all broker nodes run, but a replica of queue {_some(queues)} down",
            f"if a broker's disk is full, free up space first; {restart_broker(cluster)} repairs the replica"
            " or names the host to restart first",
        )
    repair = f"if its disk is full, free up space first; {restart_broker(cluster, node)}"
    if len(cluster.group("brokers")) == 1:  # a restart has no other replica to rebuild a corrupt one from
        repair += ", but save the messages first: docs/howto/brokers.md#a-single-broker"
    return Problem(f"broker node {node} runs, but its replica of queue {_some(queues)} down", repair)


def _degraded(cluster: Cluster, broker: Broker) -> list[Problem]:
    try:
        return [of_members(cluster, node, queues) for node, queues in members_down(broker).items()]
    except ClusterUnreachableError as error:
        return [Problem(f"the queues' replicas could not be checked: {error}", "try again")]


def _old(cluster: Cluster, queues: dict[str, Queue]) -> list[tuple[Problem, bool]]:
    """Return the queues that left the inventory, and whether something waits in each."""
    found = []
    for name, queue in sorted(queues.items()):
        own = name in cluster.queues or name == DEAD_LETTERS or CELERYS_OWN.match(name)
        if own or queue.consumers:
            continue
        messages = queue.ready + queue.unacknowledged + queue.held
        what = f"queue {name} is not in the inventory any more and holds {messages or 'no'} messages"
        found.append((Problem(what, _remove(cluster, name)), bool(messages)))
    return found


def _deleted(
    cluster: Cluster, queues: dict[str, Queue], bindings: list[dict[str, Any]]
) -> list[tuple[Problem, bool]]:
    """Return the queues that somebody deleted while tasks with a delay may be on their way to them.

    Such a task cannot leave the delays, and 32 of them hold up all others (RabbitMQ 3.10).
    """
    waits = any(queue.held for name, queue in queues.items() if name.startswith("celery_delayed_"))
    return [
        (
            Problem(
                f"queue {name} was deleted, and tasks with a delay for it would hold up all others",
                _remove(cluster, name),
            ),
            waits,
        )
        for name in forsaken(bindings)
        if name not in cluster.queues
    ]


def forsaken(bindings: Iterable[dict[str, Any]]) -> list[str]:
    """Return the names for which tasks come out of the delays, and no queue takes them."""
    keys = defaultdict(set)
    for binding in bindings:
        keys[binding["source"], binding["destination_type"]].add(binding["routing_key"])
    return sorted(
        key.removeprefix("#.") for key in keys[DELAY_EXCHANGE, "exchange"] - keys[EXCHANGE, "queue"]
    )


def _remove(cluster: Cluster, name: str) -> str:
    return f"{cluster.make('queue-remove', QUEUE=name, TO=cluster.default_queue)}, or to another queue"
