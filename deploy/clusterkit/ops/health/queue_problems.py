"""Detect problems with the broker's queues, exchanges, bindings and policies."""

from __future__ import annotations

import re
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.config import topology
from clusterkit.ops.config.topology import DELAY_EXCHANGE, EXCHANGE
from clusterkit.ops.health.findings import Finding, Severity
from clusterkit.ops.health.problems import restart, restart_broker, up
from clusterkit.ops.inventory import loader
from clusterkit.ops.remote.definitions import due_bypasses
from clusterkit.ops.remote.replies import listening
from clusterkit.runtime.contract import app_queues
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.queues import DUE_EXCHANGE, OTHER_DUE, REVOKES
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.core.config.capabilities import fitted
from clusterkit.runtime.monitor.queues import health
from clusterkit.runtime.monitor.quorum_members import REDUNDANT, UNKNOWN
from clusterkit.runtime.util.plurals import counted

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator

    from clusterkit.ops.health.facts import Facts
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.remote.management import Queue

#: Queues for delays, control commands, events, dead-letter notifications, failed tasks and probes.
INTERNAL_QUEUES: Final = re.compile(
    rf"celery_delayed_|celeryev|.*pidbox|amq\.gen-|{re.escape(NOTIFICATIONS)}|{re.escape(FAILED)}$"
    rf"|{re.escape(topology.PROBE_PREFIX)}"
)

Declared = dict[str, list[dict[str, Any]]]


def belongs_to_app(cluster: Cluster, queue: Queue) -> bool:
    """Return whether ``queue`` is one of the app's own (`app_queues`), and so holds no tasks."""
    # A task queue that has left the inventory keeps its policy, and may match a `*`.
    had_tasks = queue.settings.get("dead-letter-exchange") == DEAD_LETTERS
    names = (*cluster.app_queues, *cluster.app_exchanges)
    return not had_tasks and app_queues.grants(names, queue.name, cluster.queues)


def check(facts: Facts, consumed: Collection[str]) -> Iterator[Finding]:
    """Compare the broker's contents with the inventory. ``consumed`` names queues that have a worker."""
    cluster, queues, declared = facts.cluster, facts.queues, facts.declared
    wanted = fitted(topology.declared(cluster), facts.version)
    _accept_longer_timeouts(wanted, declared)
    _accept_larger_defaults(cluster, wanted, declared)
    yield from _missing(wanted, cluster, queues, declared)
    yield from _without_revokes(cluster, queues, declared["bindings"])
    yield from _classic(cluster, queues)
    for problem in health.of_queues(queues, cluster.queues, cluster.served_queues, consumed):
        severity = Severity.REMARK if problem.is_remark else Severity.PROBLEM
        in_app = problem.rule == "unserved" and not problem.is_remark
        blocks = problem.name != FAILED  # no maintenance makes a full queue of failed tasks worse
        advice = _advice(cluster, problem)
        if problem.rule == "full" and problem.name in facts.paused:
            advice = f"it is paused; run `{cluster.command('queue resume', problem.name)}`"
        yield Finding(problem.what, advice, severity, in_app=in_app, blocks=blocks)
    for problem in health.of_stalls(queues, facts.reports.values(), facts.paused):
        advice = (
            f"check `{cluster.command('cluster logs')}`. If a new release hangs, run"
            f" `{cluster.command('cluster rollback')}`; if the tasks are just slow, set their"
            " `clusterkit_stalled_after`"
        )
        yield Finding(problem.what, advice, Severity.REMARK if problem.is_remark else Severity.PROBLEM)
    for problem in health.of_retries(facts.reports.values()):
        advice = f"find the reason for the retries with `{cluster.command('cluster logs')}`"
        yield Finding(problem.what, advice, Severity.REMARK)
    yield from _of_due_tasks(facts, wanted)
    for name, held in facts.blocked.items():
        if name == OTHER_DUE or (name in queues and belongs_to_app(cluster, queues[name])):
            continue
        yield Finding(
            f"{counted(held, 'dead letter')} cannot leave queue {name}",
            f"run `{up(cluster)}` to declare missing queues, or `{cluster.command('failed drop --dead')}`"
            " if the dead-letter queue is full",
        )
    yield from (of_members(cluster, node, names) for node, names in facts.members_down.items())
    yield from of_missing_replicas(facts)
    if facts.unchecked:
        yield Finding(f"the queues' replicas could not be checked: {facts.unchecked}", "try again")
    if DEAD_LETTERS in queues and (dead := queues[DEAD_LETTERS].ready):
        what = f"{counted(dead, 'dead letter')}: expired, rejected or redelivered too often"
        yield Finding(what, cluster.command("failed list --dead"), Severity.REMARK)
    yield from _obsolete(cluster, queues, declared["bindings"])


def _of_due_tasks(facts: Facts, wanted: Declared) -> Iterator[Finding]:
    """Report due tasks that have no queue, and routes on which one queue could block the tasks of others."""
    cluster = facts.cluster
    for name in cluster.queues:
        if name not in facts.queues and (due := health.due_tasks(facts.queues, name)):
            yield Finding(f"the missing queue {name} is holding up {counted(due, 'due task')}", up(cluster))
    if strays := facts.blocked.get(OTHER_DUE):
        yield Finding(
            f"a missing or full queue outside the inventory is holding up {counted(strays, 'due task')}",
            f"add the queue that the app sent them to, and run `{up(cluster)}`",
        )
    if keys := [binding["routing_key"] for binding in due_bypasses(facts.declared, wanted)]:
        names = health.list_names(sorted(key.removeprefix("#.") for key in keys))
        what = (
            f"if queue {names} fills up, the delayed tasks of all queues stop: a stock or older worker has"
            f" bound it to {DELAY_EXCHANGE}"
        )
        yield Finding(what, f"replace that worker, then run `{up(cluster)}`", Severity.REMARK)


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


def _missing(
    wanted: Declared, cluster: Cluster, queues: Collection[str], declared: Declared
) -> list[Finding]:
    exchanges = {exchange["name"] for exchange in declared["exchanges"]}
    missing = [
        f"exchange {exchange['name']}"
        for exchange in wanted["exchanges"]
        if exchange["name"] not in exchanges
    ]
    missing += [f"queue {queue['name']}" for queue in wanted["queues"] if queue["name"] not in queues]
    bindings = {_binding_key(binding) for binding in declared["bindings"]}
    missing += [
        f"binding {binding['source']} -> {binding['destination']}"
        for binding in wanted["bindings"]
        if _binding_key(binding) not in bindings
        and binding["source"] in exchanges
        and binding["destination"] in (queues if binding["destination_type"] == "queue" else exchanges)
    ]
    policies = [_policy_key(policy) for policy in declared["policies"]]
    different = [
        f"policy {policy['name']}" for policy in wanted["policies"] if _policy_key(policy) not in policies
    ]
    problems = [Finding(f"{health.subject(missing)} not declared", up(cluster))] if missing else []
    outdated = Finding(f"{health.subject(different)} different from the inventory", up(cluster))
    return problems + ([outdated] if different else [])


def _without_revokes(
    cluster: Cluster, queues: dict[str, Queue], bindings: list[dict[str, Any]]
) -> Iterator[Finding]:
    """Report worker nodes that would run a task that a producer has revoked.

    A node binds its control queue when it connects. Deleting the task exchange removes that binding, and
    `cluster up` restores only the bindings of the task queues. A restart also loads the missed revokes.
    """
    # A queue that was deleted since `queues` were listed has no bindings at all.
    unbound = {binding["destination"] for binding in bindings}
    unbound -= {binding["destination"] for binding in bindings if binding["routing_key"] == REVOKES}
    names = listening(
        {name: queue for name, queue in queues.items() if name in unbound and queue.type == "quorum"}
    )
    nodes = {name: node for name, node in cluster.expected_nodes(names) if name in map(logical, names)}
    if nodes:
        yield Finding(
            f"revokes from producers do not reach {', '.join(nodes)}: the control queue has lost a binding",
            restart(cluster, *sorted({f"worker-{node.name}" for node in nodes.values()})),
            in_app=True,
            blocks=False,
        )


def _policy_key(policy: dict[str, Any]) -> list[Any]:
    return [policy[key] for key in ("name", "pattern", "apply-to", "definition")]


def _binding_key(binding: dict[str, Any]) -> tuple[str, ...]:
    return tuple(binding[key] for key in ("source", "destination", "destination_type", "routing_key"))


def _classic(cluster: Cluster, queues: dict[str, Queue]) -> Iterator[Finding]:
    for queue in (queues[name] for name in cluster.queues if name in queues):
        if queue.type != "quorum" and not cluster.stock:
            remove = cluster.command("queue remove", queue.name, "--to", "NEW")
            yield Finding(
                f"queue {queue.name} is a {queue.type} queue, not a quorum queue",
                f"rename it in the inventory, run `{up(cluster)}`, then `{remove}`",
            )


def _advice(cluster: Cluster, problem: health.Problem) -> str:
    if problem.name == NOTIFICATIONS:
        # One worker node on each host runs the notifier, and it is not known here which.
        nodes = [f"worker-{node.name}" for node in cluster.worker_nodes if node.hosts]
        return restart(cluster, *nodes) if nodes else _without_hosts(cluster, cluster.default_queue)
    if problem.name == DEAD_LETTERS:
        return f"inspect them with `{cluster.command('failed list --dead')}`, then retry or drop them"
    if problem.name == FAILED:
        return failed_tasks_advice(cluster, problem)
    if problem.rule == "full":
        return f"add worker processes, or raise max_length in the inventory and run `{up(cluster)}`"
    return _consumer_advice(cluster, problem.name)


def failed_tasks_advice(cluster: Cluster, problem: health.Problem) -> str:
    """Return the remedy for a ``problem`` of `health.of_failed_tasks`."""
    setting = "failed_max_length" if problem.rule == "full" else "failed_max_mib"
    return (
        f"inspect them with `{cluster.command('failed list')}`, then retry or drop them,"
        f" or raise {setting} in the inventory"
    )


def _consumer_advice(cluster: Cluster, queue: str) -> str:
    nodes = [f"worker-{node.name}" for node in cluster.worker_nodes if queue in node.queues and node.hosts]
    if not nodes:
        return _without_hosts(cluster, queue)
    return f"run `{up(cluster)}`; if the worker node is already running, {restart(cluster, *nodes)}"


def _without_hosts(cluster: Cluster, queue: str) -> str:
    """Return advice for a queue whose nodes are all drained or external."""
    undrained = loader.load(str(cluster.directory), cluster.root)
    nodes = [node for node in undrained.worker_nodes if queue in node.queues]
    if hosts := [host for node in nodes for host in node.hosts]:
        return cluster.command("host undrain", hosts[0])
    return restart(cluster, f"worker-{nodes[0].name}")


def of_members(cluster: Cluster, node: str, queues: list[str]) -> Finding:
    """Return a problem for quorum ``queues`` whose replicas are down on the running broker ``node``."""
    if node == UNKNOWN:
        return Finding(
            health.of_replicas(node, queues),
            f"if a broker's disk is full, free up space first; {restart_broker(cluster)}, which repairs the"
            " replica or names the host to restart first",
        )
    repair = f"if its disk is full, free up space first; {restart_broker(cluster, node)}"
    if len(cluster.group("brokers")) == 1:  # a restart has no other replica to rebuild a corrupt one from
        repair += ", but save the messages first: docs/howto/brokers.md#a-single-broker"
    return Finding(health.of_replicas(node, queues), repair)


def of_missing_replicas(facts: Facts) -> Iterator[Finding]:
    """Report queues that lack a replica on one of the cluster's brokers. An existing broker needs three."""
    cluster = facts.cluster
    running = [node.name for node in facts.brokers if node.running]
    wanted = len(cluster.group("brokers")) if cluster.own_broker else REDUNDANT
    missing = health.missing_replicas(facts.queues.values(), cluster.queues, running, wanted)
    for node, queues in missing.items():
        if cluster.own_broker and cluster.on_hosts:
            advice = f"run `{up(cluster)}`"
        else:
            advice = f"on a broker, run `rabbitmq-queues add_member --vhost VHOST QUEUE {node}`"
        yield Finding(health.of_missing_replicas(node, queues), advice)


def _obsolete(
    cluster: Cluster, queues: dict[str, Queue], bindings: list[dict[str, Any]]
) -> Iterator[Finding]:
    """Report queues that the inventory no longer lists, and deleted queues that delayed tasks are routed to.

    Each is a problem if messages are stuck, and otherwise a remark.
    """
    for name, queue in sorted(queues.items()):
        own = name in cluster.queues or name == DEAD_LETTERS or INTERNAL_QUEUES.match(name)
        if own or queue.consumers or belongs_to_app(cluster, queue):
            continue
        messages = queue.messages
        contents = counted(messages, "message") if messages else "no messages"
        what = f"queue {name} is not in the inventory any more and holds {contents}"
        advice = _removal_advice(cluster, name)
        if queue.type != "quorum" and not cluster.stock:
            advice = f"if the app uses it through kombu, add it to `app_queues`; if it has tasks, {advice}"
        yield Finding(what, advice, Severity.PROBLEM if messages else Severity.REMARK)
    stuck = any(queue.held for name, queue in queues.items() if name.startswith("celery_delayed_"))
    for name in unbound_delay_targets(bindings):
        if name not in cluster.queues:
            what = f"queue {name} was deleted, so delayed tasks that were sent to it cannot be delivered"
            yield Finding(
                what, _removal_advice(cluster, name), Severity.PROBLEM if stuck else Severity.REMARK
            )


def unbound_delay_targets(bindings: Iterable[dict[str, Any]]) -> list[str]:
    """Return the names of deleted queues that due tasks are still routed to."""
    keys = defaultdict(set)
    for binding in bindings:
        keys[binding["source"], binding["destination_type"]].add(binding["routing_key"])
    delayed = keys[DUE_EXCHANGE, "queue"] | keys[DELAY_EXCHANGE, "exchange"]
    return sorted(key.removeprefix("#.") for key in delayed - keys[EXCHANGE, "queue"])


def _removal_advice(cluster: Cluster, name: str) -> str:
    command = cluster.command("queue remove", name, "--to", cluster.default_queue)
    return f"run `{command}` (TO is the queue that receives its messages)"
