"""Rules about worker nodes: how long their tasks run, what they have taken, and whether they are known."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from clusterkit.ops.config import routes, topology
from clusterkit.ops.doctor.rules import NEARLY, Severity, Symptom, rule
from clusterkit.ops.inventory.model import STOP_MARGIN, Sizes
from clusterkit.runtime._config import capabilities
from clusterkit.runtime._config.profiles import PROFILES
from clusterkit.runtime._worker import recycling

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.ops.doctor.facts import Facts, Worker
    from clusterkit.ops.inventory.model import Cluster

#: Seconds that all tasks of a node have to run before what waits behind them counts as held up.
_LONG: Final = 10
#: So many processes that were replaced are no chance, and so few tasks each are not worth a process.
_MANY: Final = 10
_FEW: Final = 5
#: Pools whose tasks nothing ends (`clusterkit.ops.inventory.rules`). A busy solo node answers nobody.
_UNLIMITED: Final = ("threads", "eventlet")
#: How a worker node tells the attributes of a task: `shop.export [time_limit=9000 priority=9]`.
_TASK: Final = re.compile(r"(\S+)(?: \[(.*)\])?")


@rule(Severity.DANGER, "https://www.rabbitmq.com/docs/consumers#acknowledgement-timeout")
def time_limit_too_long(facts: Facts) -> Iterator[Symptom]:
    """A task may run longer than the broker waits for it: it is taken back, begins again, is never done."""
    for task, limit in _attributes(facts, "time_limit").items():
        queue = facts.queue_of(task)
        patience = _patience(facts, queue)
        if float(limit) <= patience:
            continue
        nodes = [node.name for node in facts.cluster.worker_nodes if queue in node.queues]
        yield Symptom(
            f"task {task} may run longer than the broker waits for it",
            f"time_limit {limit} s of the task; consumer timeout of queue {queue} {patience:.0f} s",
            f"`time_limit: {float(limit):.0f}` of worker node {' and '.join(nodes)}, then"
            f" {facts.cluster.make('cluster-up')}",
        )


def _attributes(facts: Facts, name: str) -> dict[str, str]:
    """Return the value of an attribute by task, of the tasks that have it."""
    found = {}
    for tasks in facts.workers["registered"].values():
        for line in tasks:
            task, said = _TASK.fullmatch(line).groups("")  # type: ignore[union-attr]  # it matches any line
            given = dict(one.partition("=")[::2] for one in said.split())
            if name in given:
                found[task] = given[name]
    return found


def _patience(facts: Facts, queue: str) -> float:
    """Return for how many seconds the broker leaves a task of ``queue`` with a worker node."""
    for_each_queue = "consumer-timeout" in capabilities.of(facts.version).policy_keys
    return topology.consumer_timeout_ms(facts.cluster, queue if for_each_queue else "") / 1000


@rule(Severity.WARNING, "https://docs.celeryq.dev/en/stable/userguide/workers.html#stopping-the-worker")
def stop_too_short(facts: Facts) -> Iterator[Symptom]:
    """Tasks run longer than a node that stops waits for them: with each release they begin again."""
    for worker in facts.nodes:
        if worker.wanted is None:
            continue
        patience = facts.cluster.stop_timeout_of(worker.wanted)
        task, seconds = _longest(facts, worker)
        if patience < seconds <= worker.wanted.time_limit:
            yield Symptom(
                f"{worker.name} runs a task for longer than it may take to stop",
                f"{task} for {seconds:.0f} s; stop_timeout {patience} s",
                f"`stop_timeout: {worker.wanted.time_limit + STOP_MARGIN}`, then"
                f" {facts.cluster.make('cluster-up')}",
            )


def _longest(facts: Facts, worker: Worker) -> tuple[str, float]:
    """Return the task that has run longest, and for how many seconds."""
    ages = [(facts.now - task["time_start"], task["name"]) for task in worker.active if task["time_start"]]
    seconds, task = max(ages, default=(0.0, ""))
    return task, seconds


@rule(Severity.WARNING, "docs/promises.md: a task over its time limit runs again until the delivery limit")
def time_limit_near(facts: Facts) -> Iterator[Symptom]:
    """A task has used most of its time limit: it will be ended, and begins again from the start."""
    own = _attributes(facts, "time_limit")
    for worker in facts.nodes:
        if worker.wanted is None or worker.wanted.pool in _UNLIMITED:
            continue
        for task in worker.active:
            limit = float(own.get(task["name"], worker.wanted.time_limit))
            seconds = facts.now - (task["time_start"] or facts.now)
            if NEARLY * limit < seconds <= limit:
                yield Symptom(
                    f"{task['name']} on {worker.name} will soon be ended, and begins again from the start",
                    f"it has run for {seconds:.0f} s, and may run for {limit:.0f} s",
                    "a higher `time_limit` of the worker node, or of the task, before it runs the next time",
                )


@rule(Severity.WARNING, "run with Celery 5.7: these pools let a time limit pass")
def nothing_ends_it(facts: Facts) -> Iterator[Symptom]:
    """A task is over its node's time limit in a pool that enforces none: it may hang, and keeps its slot."""
    for worker in facts.nodes:
        task, seconds = _longest(facts, worker)
        if worker.wanted and worker.wanted.pool in _UNLIMITED and seconds > worker.wanted.time_limit:
            queue = facts.queue_of(task)
            yield Symptom(
                f"{task} runs on {worker.name} for longer than the time limit, and nothing ends it",
                f"{seconds:.0f} s; time_limit {worker.wanted.time_limit} s, pool {worker.wanted.pool};"
                f" after {_patience(facts, queue):.0f} s it also begins elsewhere",
                f"if it hangs: {facts.cluster.make('cluster-restart', SERVICE=worker.service)};"
                " if not, a higher `time_limit`; with `pool: prefork` it would end",
            )


@rule(Severity.WARNING, "https://docs.celeryq.dev/en/stable/userguide/optimizing.html#prefetch-limits")
def waits_behind_long_tasks(facts: Facts) -> Iterator[Symptom]:
    """Tasks wait on a node behind long ones, while another node of their queue has nothing to do."""
    idle = [node for node in facts.nodes if len(node.active) < node.slots and not node.waiting]
    for worker in facts.nodes:
        begun = [facts.now - task["time_start"] for task in worker.active if task["time_start"]]
        if len(begun) < worker.slots or min(begun) < _LONG:
            continue
        # What was delayed comes with the delay before the queue's name, which has no dots.
        queues = {task["delivery_info"]["routing_key"].rpartition(".")[2] for task in worker.waiting}
        free = [node.name for node in idle if queues & set(node.queues)]
        if free:
            yield Symptom(
                f"tasks wait on {worker.name} behind long ones, and {free[0]} could run them",
                f"{len(worker.waiting)} wait; all slots ({worker.slots}) are busy for {min(begun):.0f} s or"
                f" more; prefetch_count {worker.stats['prefetch_count']}",
                f"`prefetch_multiplier: 1` of worker node {worker.name.partition('@')[0]}, then"
                f" {facts.cluster.make('cluster-up')}",
            )


@rule(Severity.DANGER, "run with Celery 5.7: a node takes tasks for as long as it has a password that works")
def unknown_node(facts: Facts) -> Iterator[Symptom]:
    """A worker node that is not in the inventory takes tasks, with whatever release it has."""
    for worker in facts.nodes:
        if worker.wanted:
            continue
        node, _, host = worker.name.partition("@")
        yield Symptom(
            f"worker node {worker.name} is not in the inventory, and no release reaches it",
            f"it takes tasks from {', '.join(worker.queues)}",
            f"{facts.cluster.make('cluster-up')} stops it"
            if host in facts.cluster.hosts
            # The shell has to find the slots: `disable` takes no patterns.
            else "on its host: cd /etc/systemd/system &&"
            f" sudo systemctl disable --now clusterkit-worker-{node}.*service",
        )


@rule(Severity.WARNING, "run with Celery 5.7: a node keeps the settings that it was started with")
def settings_not_applied(facts: Facts) -> Iterator[Symptom]:
    """A worker node runs with other numbers than the inventory has: it was changed, and not deployed."""
    for worker in facts.nodes:
        if worker.wanted is None:
            continue
        differ = [
            f"{name} {has}, inventory {wants}"
            for name, has, wants in _numbers(facts.cluster, worker)
            if (has or None) != wants
        ]
        if differ:
            yield Symptom(
                f"{worker.name} does not run as the inventory says",
                "; ".join(differ),
                facts.cluster.make("cluster-up"),
            )


def _numbers(cluster: Cluster, worker: Worker) -> Iterator[tuple[str, float | None, float | None]]:
    """Yield what both the node and the inventory say: name, the node's value, the inventory's."""
    wanted, pool = worker.wanted, worker.stats["pool"]
    assert wanted  # noqa: S101 - the caller has looked
    if not isinstance(wanted.concurrency, Sizes):  # of one that sizes itself both change all the time
        if wanted.concurrency != "auto":
            yield "concurrency", worker.slots, wanted.concurrency
        if not PROFILES[cluster.profile_of(wanted)].takes_as_needed(wanted.pool, wanted.prefetch_multiplier):
            ahead = worker.stats["prefetch_count"] // worker.slots
            yield "prefetch_multiplier", ahead, wanted.prefetch_multiplier
    if wanted.pool == "prefork":
        soft, hard = pool["timeouts"]
        yield "time_limit", hard, wanted.time_limit
        yield "soft_time_limit", soft, wanted.soft_time_limit


@rule(Severity.WARNING, "docs/troubleshooting.md: `pool process ... is replaced after 1 tasks`")
def processes_too_small(facts: Facts) -> Iterator[Symptom]:
    """Pool processes are replaced after a few tasks each, because they may have little memory."""
    for worker in facts.nodes:
        done = sum(worker.stats["total"].values())
        replaced = worker.stats.get(recycling.STATS, {}).get("memory", 0)
        if replaced >= _MANY and done < _FEW * replaced:
            yield Symptom(
                f"{worker.name} starts a new process after every few tasks",
                f"{replaced} processes replaced because of their memory, {done} tasks done",
                f"a higher `max_memory_per_child`, then {facts.cluster.make('cluster-up')};"
                f" {facts.cluster.make('cluster-logs', SERVICE=worker.service)} says what they had",
            )


@rule(Severity.NOTE, "https://www.rabbitmq.com/docs/quorum-queues")
def priority_without_effect(facts: Facts) -> Iterator[Symptom]:
    """Tasks have a priority, and this version of RabbitMQ ignores it."""
    urgent = sorted(_attributes(facts, "priority"))
    for line in routes.ignored_priorities(urgent, facts.version) if urgent else ():
        what, _, fix = line.partition("; ")
        yield Symptom(what, f"RabbitMQ {facts.version}", fix)
