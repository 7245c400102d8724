"""The rules by which `cluster status`, `queue list`, the banner and the exporter judge queues and brokers.

The status adds advice to each `Problem`, because only the command has the inventory.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from clusterkit.runtime.contract import chord_records
from clusterkit.runtime.contract.failure_record import FAILED, NEARLY_FULL, capacity
from clusterkit.runtime.contract.queues import DELAY_PREFIX, due_queue
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.monitor import timetable
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.monitor.quorum_members import REDUNDANT, UNKNOWN
from clusterkit.runtime.util.plurals import counted

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping

    from clusterkit.runtime.contract.counters import Report, Retrying, Standstill
    from clusterkit.runtime.monitor.queues.statistics import Node, Queue

_MAX_NAMES: Final = 3
#: A full node has stalled after this many seconds, and this many times the longest run of its tasks.
_STALLED_AFTER, _STALLED_FACTOR = 60, 3
#: Seconds of lag at which the result store counts a replica as down (`min-replicas-max-lag`).
_MAX_LAG: Final = 10
#: A task only retries if a node has seen this many retries and no success, in at least this many seconds.
_RETRIES: Final = 10
_RETRYING_AFTER: Final = 60
#: A quorum queue that was full refuses messages until it is down to this fraction of its `max-length`.
_REOPENS_AT: Final = 0.8


class Problem(NamedTuple):
    """``what`` is wrong with the queue, node or periodic task ``name``. A remark is still healthy."""

    rule: Literal["memory", "disk", "down", "cut off", "unserved", "full", "too large", "stalled", "failing"]
    name: str
    what: str
    is_remark: bool = False


def of_broker(node: Node, *, alive: bool = False) -> Iterator[Problem]:
    """Yield the problems of a broker node. ``alive`` means that its process is known to run."""
    name = node.name
    if node.memory_alarm:
        yield Problem("memory", name, f"the broker is blocking publishers: {name}: memory alarm")
    if node.disk_alarm:
        yield Problem("disk", name, f"the broker is blocking publishers: {name}: disk alarm")
    if not node.running and alive:
        what = f"broker node {name} is running, but its peers cannot see it and it refuses clients"
        yield Problem("cut off", name, what)
    elif not node.running:
        yield Problem("down", name, f"broker node {name} is down, or cut off from the others")
    elif peers := ", ".join(node.partitioned_from):
        yield Problem("cut off", name, f"broker node {name} reports a partition from {peers}")


def of_replicas(node: str, queues: list[str]) -> str:
    """Describe an item of `quorum_members.members_down`."""
    whose = "all broker nodes run, but a" if node == UNKNOWN else f"broker node {node} runs, but its"
    return f"{whose} replica of queue {subject(queues)} down"


def missing_replicas(
    queues: Iterable[Queue], names: Collection[str], running: Collection[str], wanted: int = REDUNDANT
) -> dict[str, list[str]]:
    """Map each ``running`` broker node to the queues with fewer than ``wanted`` replicas, and none there.

    This covers the queues that hold tasks: ``names``, the delay queues, and the queues for failures.
    """
    missing: dict[str, list[str]] = {}
    for queue in queues:
        holds_tasks = queue.name in {*names, DEAD_LETTERS, FAILED} or queue.name.startswith(DELAY_PREFIX)
        if holds_tasks and 0 < len(queue.members) < wanted:
            for node in running:
                if node not in queue.members:
                    missing.setdefault(node, []).append(queue.name)
    return missing


def of_missing_replicas(node: str, queues: list[str]) -> str:
    """Describe an item of `missing_replicas`."""
    return f"broker node {node} has no replica of queue {list_names(queues)}"


def replicas_in_sync(info: Mapping[str, Any]) -> set[str]:
    """Return the addresses of the result store's replicas that are in sync, from the master's `INFO`."""
    replicas = [info[f"slave{number}"] for number in range(info["connected_slaves"])]
    # A replica that has received the data, but has not loaded it, is online with offset 0.
    return {
        replica["ip"]
        for replica in replicas
        if replica["state"] == "online" and replica["offset"] > 0 and replica["lag"] < _MAX_LAG
    }


def of_queues(
    queues: Mapping[str, Queue], names: Collection[str], served: Collection[str], consumed: Collection[str]
) -> Iterator[Problem]:
    """Yield the problems of the task queues ``names``, and of the queues for failures.

    ``served`` are the queues that must have a consumer. ``consumed`` are paused, or reported by a worker: the
    broker's consumer count is up to 5 s old, and 0 just after a restart or a resume.
    """
    for name in names:
        queue = queues.get(name)
        if not queue or not queue.counted or queue.consumers or name in consumed:
            continue
        if name in served:
            yield Problem("unserved", name, f"queue {name} has no consumer")
        elif queue.ready:
            what = f"{queue.ready} tasks wait in queue {name}, whose nodes are scaled to zero"
            yield Problem("unserved", name, what, is_remark=True)
    if (queue := queues.get(NOTIFICATIONS)) and queue.ready and not queue.consumers:
        what = (
            f"the callers of {queue.ready} dead-lettered tasks are still waiting: no worker node is running"
            " the dead-letter notifier"
        )
        yield Problem("unserved", NOTIFICATIONS, what, is_remark=not served)
    for name in (*names, DEAD_LETTERS):
        if name in queues:
            yield from _of_length(queues[name], due_tasks(queues, name))
    if FAILED in queues:
        yield from of_failed_tasks(queues[FAILED])


def due_tasks(queues: Mapping[str, Queue], name: str) -> int:
    """Return the number of tasks whose delay has passed, but which queue ``name`` has not accepted yet."""
    queue = queues.get(due_queue(name))
    return queue.messages if queue else 0


def _of_length(queue: Queue, due: int) -> Iterator[Problem]:
    name, limit = queue.name, queue.settings.get("max-length", math.inf)
    waiting = f"{counted(due, 'due task waits', 'due tasks wait')} for room"
    if queue.ready >= limit:
        effect = (
            "new dead letters stay in their source queues"
            if name == DEAD_LETTERS
            else "publishers are refused"
        )
        what = f"queue {name} is full with {queue.ready} messages, and {effect}"
        yield Problem("full", name, f"{what}; {waiting}" if due else what)
    elif due and queue.ready + queue.held > _REOPENS_AT * limit:  # dead letters count towards the limit
        yield Problem("full", name, f"queue {name} is nearly full, and {waiting}", is_remark=True)


def of_stalls(
    queues: Mapping[str, Queue], reports: Collection[Report], paused: Collection[str]
) -> Iterator[Problem]:
    """Yield each queue whose tasks wait while all of its nodes have finished nothing for unusually long.

    It is a remark if no earlier run shows what is usual. A task that waits for a rate limit or a key occupies
    no slot, so it causes no standstill.
    """
    live = [report for report in reports if not report.final]
    for name, queue in queues.items():
        nodes = [report.standstill for report in live if name in report.queues]
        stalled = [node for node in nodes if node and node["seconds"] >= _limit(node)]
        prefetched = queue.unacknowledged - sum(report.running.get(name, 0) for report in live)
        waiting = queue.ready + max(prefetched, 0)
        if name in paused or not waiting or not stalled or len(stalled) < len(nodes):
            continue
        usual = [stall["usual"] for stall in stalled if stall["usual"] is not None]
        what = (
            f"queue {name} {'has' if usual else 'may have'} stalled: {waiting} tasks wait, and none has"
            f" finished for {duration(min(stall['seconds'] for stall in stalled))}. All slots run"
            f" {list_names(sorted({task for stall in stalled for task in stall['tasks']}))}, and "
        )
        what += (
            f"runs usually take up to {duration(int(max(usual)) + 1)}" if usual else "no earlier run is known"
        )
        yield Problem("stalled", name, what, is_remark=not usual)


def _limit(node: Standstill) -> float:
    return max(_STALLED_AFTER, _STALLED_FACTOR * (node["usual"] or 0), node["allowed"])


def of_retries(reports: Collection[Report]) -> Iterator[Problem]:
    """Yield each task that keeps retrying without a success.

    It is a remark, because a task may use retries to wait for something.
    """
    by_task: dict[tuple[str, str], list[Retrying]] = {}
    for report in reports:
        for task, series in report.retrying.items():
            if not report.final and series["retries"] >= _RETRIES and series["seconds"] >= _RETRYING_AFTER:
                by_task.setdefault((series["queue"], task), []).append(series)
    for (queue, task), nodes in sorted(by_task.items()):
        retries = sum(series["retries"] for series in nodes)
        seconds = max(series["seconds"] for series in nodes)
        what = (
            f"task {task} in queue {queue} only retries on {counted(len(nodes), 'worker node')}:"
            f" {retries} retries and no success in {duration(seconds)}"
        )
        yield Problem("failing", queue, what, is_remark=True)


def of_schedule(store: Any) -> Iterator[Problem]:
    """Yield each periodic task in the result ``store`` that has missed a run."""
    for entry in timetable.entries(store):
        if entry["missed"]:
            name, due = entry["name"], timetable.relative(entry["due"])
            what = f"periodic task {name!r} was due {due}, and no run has succeeded since"
            yield Problem("failing", name, what)


def of_chords(store: Any) -> Iterator[Problem]:
    """Yield a problem for the overdue chords in the result ``store``, and one for those that have expired."""
    overdue = chord_records.due(store, chord_records.OVERDUE)
    if bodies := [readable(record.body) for _, record, _ in overdue if record]:
        what = (
            f"{counted(len(bodies), 'chord')} overdue by up to {duration(round(overdue[0][2]))}: neither the"
            f" body nor an error callback was sent for {list_names(bodies)}"
        )
        yield Problem("stalled", "overdue", what)
    if groups := [readable(group_id) for group_id, record, _ in overdue if not record]:
        what = (
            f"{counted(len(groups), 'chord')} can no longer finish, because the count expired while no worker"
            f" node ran: group {list_names(groups)}"
        )
        yield Problem("failing", "expired", what)


def of_failed_tasks(queue: Queue) -> Iterator[Problem]:
    """Yield a problem if the ``queue`` of failed tasks is full, or a remark if it is nearly full."""
    kept = queue.messages
    limit = capacity(queue.settings, kept, queue.size)
    if 0 < NEARLY_FULL * limit <= kept:
        what = f"queue {FAILED} is full with {kept} failed tasks, and each new one becomes a dead letter"
        if kept < limit:
            what = f"{kept} failed tasks are kept, and beyond {limit} new ones become dead letters"
        by_length = limit == queue.settings.get("max-length")
        yield Problem("full" if by_length else "too large", FAILED, what, is_remark=kept < limit)


def list_names(names: list[str]) -> str:
    """Format ``names`` for a message: the first three names, followed by the number of remaining names."""
    more = len(names) - _MAX_NAMES
    return ", ".join(names[:_MAX_NAMES]) + (f" and {more} more" if more > 0 else "")


def subject(names: Iterable[str]) -> str:
    """Return `list_names` of the distinct ``names``, followed by "is" or "are"."""
    unique = list(dict.fromkeys(names))
    return f"{list_names(unique)} {'is' if len(unique) == 1 else 'are'}"
