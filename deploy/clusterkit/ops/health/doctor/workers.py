"""Diagnostic rules that check worker nodes: time limits, prefetching and differences from the inventory."""

import re
from typing import Final
lazy from collections.abc import Iterator

from clusterkit.ops.config import routes, topology
from clusterkit.ops.health.doctor.rules import NEARLY, rule
from clusterkit.ops.health.status import observations
from clusterkit.ops.inventory.model import STOP_MARGIN, Cluster, Sizes
from clusterkit.ops.remote.replies import listening
from clusterkit.ops.state.records import drain_marks
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.queues import DELAY
from clusterkit.runtime.core.config import capabilities
from clusterkit.runtime.core.config.profiles import LONG_TASK, PROFILES
from clusterkit.runtime.monitor.catalogue import Finding, Severity
from clusterkit.runtime.monitor.catalogue.store_capacity import is_full
from clusterkit.runtime.monitor.catalogue.workers import stop_stray
from clusterkit.runtime.remedies import Edit, Manual
lazy from clusterkit.ops.health.facts import ClusterState, Worker

#: A node's prefetched tasks count as blocked once all its running tasks are this many seconds old.
_LONG: Final = 10
#: Warn after this many process replacements, if the processes averaged fewer than this many tasks.
_MIN_REPLACEMENTS: Final = 10
_MIN_TASKS_PER_PROCESS: Final = 5
#: Pools that enforce no time limit. Solo is omitted: a busy solo node does not answer control commands.
_UNLIMITED: Final = ("threads", "eventlet")
#: An entry in the reply to `inspect registered`: `shop.export [time_limit=9000 priority=9]`.
_TASK: Final = re.compile(r"(\S+)(?: \[(.*)\])?")


@rule(Severity.DANGER, "https://www.rabbitmq.com/docs/consumers#acknowledgement-timeout")
def time_limit_too_long(facts: ClusterState) -> Iterator[Finding]:
    """Report tasks whose time limit exceeds RabbitMQ's consumer timeout. They may be redelivered mid-run."""
    for task, limit in _attributes(facts, "time_limit").items():
        queue = facts.queue_of(task)
        timeout = _consumer_timeout(facts, queue)
        if float(limit) <= timeout:
            continue
        nodes = [node.name for node in facts.cluster.worker_nodes if queue in node.queues]
        yield Finding(
            f"task {task} may run longer than the broker's consumer timeout",
            seen=f"the task's time_limit is {limit} s;"
            f" the consumer timeout of queue {queue} is {timeout:.0f} s",
            remedy=Edit(
                f"set `time_limit: {float(limit):.0f}` on worker node {' and '.join(nodes)}, then run"
                f" {facts.cluster.command('up')}",
                "time_limit",
            ),
        )


def _attributes(facts: ClusterState, name: str) -> dict[str, str]:
    """Map task names to their value of the task option ``name``, omitting tasks that do not set it."""
    found = {}
    for tasks in facts.workers.get("registered", {}).values():
        for line in tasks:
            task, attributes = _TASK.fullmatch(line).groups("")  # type: ignore[union-attr]  # it matches any line
            given = dict(attribute.partition("=")[::2] for attribute in attributes.split())
            if name in given:
                found[task] = given[name]
    return found


def _consumer_timeout(facts: ClusterState, queue: str) -> float:
    for_each_queue = "consumer-timeout" in capabilities.of(facts.version).policy_keys
    return topology.consumer_timeout_ms(facts.cluster, queue if for_each_queue else "") / 1000


@rule(Severity.WARNING, "https://docs.celeryq.dev/en/stable/userguide/workers.html#stopping-the-worker")
def stop_timeout_too_short(facts: ClusterState) -> Iterator[Finding]:
    """Report tasks that run longer than `stop_timeout`. Deploying a release would interrupt them."""
    if is_full(observations(facts)):  # the tasks only wait for the store
        return
    for worker in facts.nodes:
        if worker.wanted is None:
            continue
        timeout = facts.cluster.stop_timeout_of(worker.wanted)
        task, seconds = _longest(facts, worker)
        limit = worker.wanted.time_limit
        if timeout < seconds <= (limit or seconds):
            key = "grace_period" if worker.wanted.external else "stop_timeout"
            yield Finding(
                f"{worker.name} is running a task for longer than its stop timeout",
                seen=f"{task} for {seconds:.0f} s; {key} {timeout} s",
                remedy=Edit(
                    f"set `{key}: {(limit or max(round(2 * seconds), LONG_TASK)) + STOP_MARGIN}`, then run"
                    f" {_apply(facts, worker)}",
                    key,
                ),
            )


def _apply(facts: ClusterState, worker: Worker) -> str:
    """Return the command that gives ``worker`` the inventory's settings."""
    up = facts.cluster.command("up")
    if worker.wanted and worker.wanted.external:
        return f"{up}, and deploy {facts.cluster.export_command(worker.wanted.name)}"
    return up


def _longest(facts: ClusterState, worker: Worker) -> tuple[str, float]:
    ages = [(facts.now - task["time_start"], task["name"]) for task in worker.active if task["time_start"]]
    seconds, task = max(ages, default=(0.0, ""))
    return task, seconds


@rule(Severity.WARNING, "docs/promises.md: a task that exceeds its hard time limit fails")
def time_limit_near(facts: ClusterState) -> Iterator[Finding]:
    """Report running tasks close to their time limit. At the limit, a task is killed and fails."""
    own = _attributes(facts, "time_limit")
    for worker in facts.nodes:
        if worker.wanted is None or worker.wanted.pool in _UNLIMITED:
            continue
        for task in worker.active:
            limit = float(own.get(task["name"], worker.wanted.time_limit or 0))
            seconds = facts.now - (task["time_start"] or facts.now)
            if NEARLY * limit < seconds <= limit:
                yield Finding(
                    f"{task['name']} on {worker.name} is about to hit its time limit and fail",
                    seen=f"running for {seconds:.0f} s; the limit is {limit:.0f} s",
                    remedy=Edit(
                        "raise the `time_limit` of the worker node or the task before it runs again",
                        "time_limit",
                    ),
                )


@rule(Severity.WARNING, "tested with Celery 5.7: threads and eventlet do not enforce time limits")
def time_limit_not_enforced(facts: ClusterState) -> Iterator[Finding]:
    """Report tasks running past their time limit because the threads or eventlet pool cannot kill them."""
    for worker in facts.nodes:
        task, seconds = _longest(facts, worker)
        limit = worker.wanted.time_limit if worker.wanted else None
        if worker.wanted and limit and worker.wanted.pool in _UNLIMITED and seconds > limit:
            queue = facts.queue_of(task)
            yield Finding(
                f"{task} on {worker.name} has exceeded a time limit that its pool does not enforce",
                seen=f"{seconds:.0f} s; time_limit {limit} s, pool {worker.wanted.pool};"
                f" after {_consumer_timeout(facts, queue):.0f} s the broker redelivers it",
                remedy=Manual(
                    f"if it hangs: {facts.cluster.command('cluster restart', worker.service)};"
                    " otherwise raise `time_limit`. `pool: prefork` enforces the limit"
                ),
            )


@rule(Severity.WARNING, "https://docs.celeryq.dev/en/stable/userguide/optimizing.html#prefetch-limits")
def waits_behind_long_tasks(facts: ClusterState) -> Iterator[Finding]:
    """Report prefetched tasks that wait behind long tasks while another worker node could run them."""
    idle = [node for node in facts.nodes if len(node.active) < node.slots and not node.waiting]
    for worker in facts.nodes:
        ages = [facts.now - task["time_start"] for task in worker.active if task["time_start"]]
        if len(ages) < worker.slots or min(ages) < _LONG:
            continue
        # The routing key of a delayed task is the delay, a dot, and the queue name.
        queues = {DELAY.sub("", task["delivery_info"]["routing_key"]) for task in worker.waiting}
        free = [node.name for node in idle if queues & set(node.queues)]
        if free:
            yield Finding(
                f"tasks wait on {worker.name} behind long ones, and {free[0]} could run them",
                seen=f"{len(worker.waiting)} waiting; all {worker.slots} slots busy for at least"
                f" {min(ages):.0f} s; prefetch_count {worker.stats['prefetch_count']}",
                remedy=Edit(
                    f"set `prefetch_multiplier: 1` on worker node {worker.name.partition('@')[0]}, then run"
                    f" {_apply(facts, worker)}",
                    "prefetch_multiplier",
                ),
            )


@rule(Severity.DANGER, "tested with Celery 5.7: a node keeps consuming as long as its password is valid")
def unknown_node(facts: ClusterState) -> Iterator[Finding]:
    """Report worker nodes that consume tasks but are not in the inventory. They may run outdated code."""
    for worker in facts.nodes:
        if worker.wanted:
            continue
        yield Finding(
            f"worker node {worker.name} is not in the inventory, so it receives no new releases",
            seen=f"it consumes from {', '.join(worker.queues)}",
            remedy=stop_stray(observations(facts), worker.name),
        )


@rule(Severity.NOTE, "docs/howto/operate.md#check-for-risks")
def node_not_checked(facts: ClusterState) -> Iterator[Finding]:
    """Report worker nodes that did not answer. The other rules cannot see their tasks and settings."""
    workers = facts.workers
    answered = set(workers.get("stats", ())).intersection(
        workers.get("active_queues", ()),
        workers.get("active", ()),
        workers.get("reserved", ()),
        workers.get("registered", ()),
    )
    expected = drain_marks.without(facts.cluster).expected_nodes(listening(facts.queues))
    if silent := sorted(dict(expected).keys() - set(map(logical, answered))):
        yield Finding(
            "the tasks and settings of some worker nodes were not checked",
            seen=f"no reply from {', '.join(silent)}",
            remedy=Manual(f"run {facts.cluster.command('status')}; a solo node replies only between tasks"),
        )


@rule(Severity.WARNING, "tested with Celery 5.7: a node keeps the settings that it was started with")
def settings_not_applied(facts: ClusterState) -> Iterator[Finding]:
    """Report worker nodes whose settings differ from the inventory because a change was not deployed."""
    for worker in facts.nodes:
        differ = [
            f"{name} {has}, inventory {wants}"
            for name, has, wants in _compared_settings(facts.cluster, worker)
            if (has or None) != wants
        ]
        if differ:
            yield Finding(
                f"the settings of {worker.name} differ from the inventory",
                seen="; ".join(differ),
                remedy=Manual(_apply(facts, worker)),
            )


def _compared_settings(cluster: Cluster, worker: Worker) -> Iterator[tuple[str, object, object]]:
    """Yield (setting, the running node's value, the inventory's value), if the inventory has the node."""
    wanted, pool = worker.wanted, worker.stats["pool"]
    if wanted is None:
        return
    if not isinstance(wanted.concurrency, Sizes):  # Both values vary on a self-sizing node.
        if wanted.concurrency != "auto":
            yield "concurrency", worker.slots, wanted.concurrency
        if not PROFILES[cluster.profile_of(wanted)].adapts_prefetch(wanted.pool, wanted.prefetch_multiplier):
            multiplier = worker.stats["prefetch_count"] // worker.slots
            yield "prefetch_multiplier", multiplier, wanted.prefetch_multiplier
    if wanted.pool == "prefork" and "timeouts" not in pool:
        yield "pool", "not prefork", wanted.pool
    elif wanted.pool == "prefork":
        soft, hard = pool["timeouts"]
        yield "time_limit", hard or None, wanted.time_limit
        yield "soft_time_limit", soft, wanted.soft_time_limit


@rule(Severity.WARNING, "docs/troubleshooting.md: `pool process ... is replaced after 1 tasks`")
def child_memory_too_low(facts: ClusterState) -> Iterator[Finding]:
    """Report a `max_memory_per_child` so low that pool processes are replaced after only a few tasks."""
    for worker in facts.nodes:
        done = sum(worker.stats["total"].values())
        replaced = worker.stats.get("clusterkit_replaced", {}).get("memory", 0)
        if replaced >= _MIN_REPLACEMENTS and done < _MIN_TASKS_PER_PROCESS * replaced:
            yield Finding(
                f"{worker.name} replaces its pool processes after only a few tasks",
                seen=f"{replaced} processes replaced for exceeding max_memory_per_child in {done} tasks",
                remedy=Edit(
                    f"raise `max_memory_per_child`, then run {_apply(facts, worker)};"
                    f" {facts.cluster.command('logs', '--service', worker.service)} shows their"
                    " memory use",
                    "max_memory_per_child",
                ),
            )


@rule(Severity.NOTE, "https://www.rabbitmq.com/docs/quorum-queues")
def priority_without_effect(facts: ClusterState) -> Iterator[Finding]:
    """Report tasks that set a priority which the cluster's RabbitMQ version ignores."""
    urgent = sorted(_attributes(facts, "priority"))
    if urgent and not capabilities.of(facts.version).priorities:
        what = routes.ignores_priority(urgent, facts.version)
        yield Finding(what, Manual(routes.INSTEAD_OF_PRIORITY), seen=f"RabbitMQ {facts.version}")
