"""Run one drill: start sending tasks, inject the fault, wait for the tasks, and count any lost ones."""

import contextlib
import functools
import random
import time
from dataclasses import dataclass, replace
from typing import Final
lazy from collections.abc import Callable
lazy from pathlib import Path

import redis.exceptions
from amqp.exceptions import AMQPError
from kombu.exceptions import OperationalError

from clusterkit.extras.drills import accounting, dead_letters, disks, outcome, publish_log, scheduler_checks
from clusterkit.extras.drills.context import FaultContext, loaded_queues
from clusterkit.extras.drills.host_actions import Hosts
from clusterkit.extras.drills.load import Options, Sender, seconds
from clusterkit.extras.drills.producer import Producer
from clusterkit.extras.drills.publish_log import PublishLog
from clusterkit.ops.common.errors import ClusterUnhealthyError, DeployError
from clusterkit.ops.health import checks
from clusterkit.ops.remote import session
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.x_death import NOTIFICATIONS
from clusterkit.runtime.errors import ClusterUnreachableError
lazy from clusterkit.extras.drills.executions import Execution
lazy from clusterkit.extras.drills.faults import Fault
lazy from clusterkit.extras.drills.outcome import Outcome
lazy from clusterkit.ops.common.progress import Progress
lazy from clusterkit.ops.inventory.model import Cluster

LOAD, FAULT, END, HEALTH, ACCOUNT = "Load", "Fault", "Wait for tasks", "Wait for health", "Account"
PHASES: Final = (LOAD, FAULT, END, HEALTH, ACCOUNT)

#: The fault starts once this share of the tasks is sent, within these bounds in seconds.
_BEFORE, _BEFORE_SECONDS = 0.25, (3.0, 15.0)
#: Minimum seconds of load after the fault, to reveal lasting damage.
_AFTER: Final = 5.0
#: Seconds that tasks, poison messages included, may take to finish after the load stops.
_SETTLE: Final = 300.0
#: Seconds without a new execution, with empty queues, after which the drill stops waiting. The broker's
#: counts are up to five seconds old.
_QUIET: Final = 15.0
#: Seconds until the cluster has to be healthy again.
_HEALTHY: Final = 300.0
_POLL: Final = 0.5
#: With at most this many unfinished tasks, check whether they were dead-lettered.
_FEW: Final = 200
#: Errors that a query may raise while servers restart.
AWAY: Final = (ClusterUnreachableError, redis.exceptions.RedisError, OperationalError, AMQPError, OSError)


@dataclass(frozen=True)
class Plan:
    """The load of a drill: ``tasks`` tasks at ``rate`` per second. ``seed`` fixes the random choices."""

    tasks: int
    rate: float
    seed: int
    bulk: bool = False


def run(cluster: Cluster, fault: Fault, plan: Plan, directory: Path, progress: Progress) -> Outcome:
    """Inject ``fault`` while tasks are being sent, undo the fault, and return the drill's outcome.

    Raises:
        ClusterUnhealthyError: the cluster is unhealthy before the fault.
        DeployError: the fault could not be injected or undone.
    """
    progress.start(LOAD)
    _must_be_healthy(cluster, progress.doing)
    if not (server := fault.value.isolates):
        return _under_load(cluster, fault, plan, directory, progress)
    after_moves: list[tuple[str, ...]] = []
    with disks.isolated(
        cluster, server, lambda: after_moves.append(_wait_for_health(cluster, progress.doing))
    ):
        _must_be_healthy(cluster, progress.doing)
        result = _under_load(cluster, fault, plan, directory, progress)
    # Moving the data back restarts the server, and damaged files may show only then.
    return replace(result, healthy=None, problems=after_moves[-1]) if after_moves[-1] else result


def _under_load(cluster: Cluster, fault: Fault, plan: Plan, directory: Path, progress: Progress) -> Outcome:
    drill = f"{fault.title}-{int(time.time())}"
    path = directory / f"{fault.title}.jsonl"
    options = Options(
        drill,
        str(cluster.state_dir / "client.json"),
        str(path),
        queues=loaded_queues(cluster),
        tasks=plan.tasks,
        rate=plan.rate,
        bulk=plan.bulk,
        inventory=str(cluster.directory) if cluster.on_hosts else "",
        root=str(cluster.root),
    )
    with PublishLog(path) as log, Producer(options, directory / f"{fault.title}.log") as producer:
        context = FaultContext(
            cluster=cluster,
            drill=drill,
            chance=random.Random(f"{plan.seed} {fault.title}"),  # noqa: S311 - to be repeated, not secret
            hosts=Hosts(cluster),
            producer=producer,
            sender=Sender(options, log, connections=2),
            report=progress.done,
        )
        _load_until(path, producer, plan, progress.doing)
        progress.start(FAULT)
        with fault.value.action(context):
            _hold(fault.value.lasts, path, progress.doing)
        window = accounting.Window(context.start or time.time(), context.end or time.time())
        _hold(max(window.end + _AFTER - time.time(), 0), path, progress.doing)
        progress.start(END)
        producer.end()
    waiting, dead = _settle(context, path, progress.doing)
    progress.start(HEALTH)
    problems = _wait_for_health(cluster, progress.doing)
    healthy = None if problems else round(time.time() - window.end, 1)
    progress.start(ACCOUNT)
    store = context.open_store()
    sent, executions = publish_log.read(path), store.executions()
    results = store.results([publish_log.task_id(drill, number) for number in sent])
    dead |= dead_letters.take(cluster, drill, keep=False)
    failed = dead_letters.take(cluster, drill, keep=False, queue=FAILED)
    spec = fault.value
    kept = scheduler_checks.count(executions, until=window.end)
    return outcome.Outcome(
        fault=fault.title,
        does=spec.does,
        sees=spec.sees,
        done=tuple(context.done),
        window=window,
        ledger=accounting.make(
            drill,
            sent,
            executions,
            dead_letters=dead,
            results=results,
            window=window,
            work=functools.partial(seconds, options),
            waiting=waiting,
            unkept={
                task_id for task_id in context.failing if publish_log.task_id(drill, task_id) not in failed
            },
        ),
        timeline=outcome.timeline(sent, executions),
        healthy=healthy,
        problems=problems,
        beats=kept if kept.count else None,
    )


def _load_until(path: Path, producer: Producer, plan: Plan, report: Callable[[str], None]) -> None:
    shortest, longest = _BEFORE_SECONDS
    enough = min(max(plan.tasks * _BEFORE, plan.rate * shortest), plan.rate * longest)
    give_up_at = time.monotonic() + 60 + longest
    while (count := sum(publish.confirmed for publish in publish_log.read(path).values())) < enough:
        producer.check()
        if time.monotonic() > give_up_at:
            raise DeployError(
                f"the drill timed out during its warm-up, because publishing is too slow: the broker"
                f" confirmed only {count} of {enough:.0f} test tasks",
                next_step="run the drill again with a lower RATE (tasks per second)",
            )
        report(f"{count} confirmed")
        time.sleep(_POLL)


def _hold(seconds: float, path: Path, report: Callable[[str], None]) -> None:
    give_up_at = time.monotonic() + seconds
    while (left := give_up_at - time.monotonic()) > 0:
        sent = publish_log.read(path).values()
        refused = sum(bool(publish.error) for publish in sent)
        report(f"{left:.0f} s, {sum(publish.confirmed for publish in sent)} confirmed, {refused} refused")
        time.sleep(min(_POLL, left))


def _settle(context: FaultContext, path: Path, report: Callable[[str], None]) -> tuple[int, set[str]]:
    """Wait for the tasks to finish. Return the number of messages still queued, and the dead-lettered ids."""
    cluster, drill, store = context.cluster, context.drill, context.open_store()
    sent = publish_log.read(path)
    confirmed = {number for number, publish in sent.items() if publish.confirmed and not publish.revoked}
    give_up_at = time.monotonic() + _SETTLE
    seen, changed, waiting, dead = -1, time.monotonic(), 0, set[str]()
    while time.monotonic() < give_up_at:
        with contextlib.suppress(*AWAY):
            executions = store.executions()
            left = _left(drill, confirmed, executions, dead)
            waiting = _waiting(cluster)
            report(f"{len(left)} of {len(confirmed)} left, {waiting} in the queues")
            if len(executions) != seen or waiting:
                seen, changed = len(executions), time.monotonic()
            if left and len(left) <= _FEW:
                dead = dead_letters.take(cluster, drill, keep=True)
            quiet = time.monotonic() - changed
            # A finished task may still be redelivered and run again.
            if not waiting and (quiet > _QUIET or (not left and quiet > _QUIET / 3)):
                break
        time.sleep(_POLL)
    return waiting, dead


def _left(drill: str, confirmed: set[int], executions: list[Execution], dead: set[str]) -> set[int]:
    through = {each.number for each in executions if each.end is not None}
    return {number for number in confirmed - through if publish_log.task_id(drill, number) not in dead}


def _waiting(cluster: Cluster) -> int:
    queues = session.monitor(cluster).queues()
    names = {*loaded_queues(cluster), NOTIFICATIONS} & queues.keys()
    return sum(queues[name].ready + queues[name].unacknowledged for name in names)


def _must_be_healthy(cluster: Cluster, report: Callable[[str], None]) -> None:
    if problems := _wait_for_health(cluster, report):
        raise ClusterUnhealthyError(
            f"cannot start the drill, because cluster {cluster.name!r} is unhealthy: {problems[0]}",
            next_step=f"run {cluster.command('up')} if services are stopped; otherwise find the cause"
            f" with {cluster.command('logs')}",
        )


def _problems(cluster: Cluster) -> tuple[str, ...]:
    try:
        status = checks.status_of(cluster)
    except AWAY as error:
        return (str(error),)
    return (*status.blockers, *map(str, status.paused))  # a paused queue's tasks would count as lost


def _wait_for_health(cluster: Cluster, report: Callable[[str], None]) -> tuple[str, ...]:
    give_up_at = time.monotonic() + _HEALTHY
    while problems := _problems(cluster):
        if time.monotonic() > give_up_at:
            break
        report(problems[0])
        time.sleep(1)
    return problems
