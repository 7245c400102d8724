"""Updates the tasks whose state has changed without an event, so that each is listed in the right view.

The review compares the history with the cluster as it is now. It therefore also finds what happened while the
monitor was down. Whatever it concludes, the task's next event replaces.
"""

from __future__ import annotations

import time
from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Final, Protocol

from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.attempts import State
from clusterkit.runtime.contract.counters import CLOCK_TOLERANCE
from clusterkit.runtime.core.store import node_reports, revokes
from clusterkit.runtime.monitor.history import results, waiting
from clusterkit.runtime.monitor.history.queries import MAX_LAG, Filter
from clusterkit.runtime.monitor.history.tasks import HELD, IN_BROKER, UNFINISHED, Doubt

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from redis import Redis

    from clusterkit.runtime.monitor.history.queries import History
    from clusterkit.runtime.monitor.history.tasks import Task
    from clusterkit.runtime.monitor.history.writer import Writer

#: Stands for all delayed tasks among the names of queues.
DELAYED: Final = "*"
#: Seconds between two looks at the queues, which RabbitMQ has to list.
_QUEUES_INTERVAL: Final = 15
#: Tasks per transaction, and the most that one review takes from a backlog. The recorder waits meanwhile.
_STEP, _MOST = 500, 5_000
#: The oldest waiting tasks of each queue that a review looks up.
_OLDEST: Final = 20
#: The failed tasks that are looked up after a gap, one step in each review.
_MOST_FAILURES: Final = 100_000


class Cluster(Protocol):
    """The cluster whose tasks the history has."""

    store: Redis

    def backlog(self) -> dict[str, int]:
        """Return the known numbers of ready messages by task queue, their sum as "", and the `DELAYED`."""

    def room(self) -> dict[str, waiting.Room]:
        """Return the room of each task queue whose counts are known."""


class Review:
    """Reviews ``history``, in the thread of its ``writer``."""

    _cluster: Cluster

    def __init__(self, history: History, writer: Writer) -> None:
        self._history = history
        self._writer = writer
        #: The time until which all events were recorded at the previous review.
        self._until = history.coverage().until
        self._next_queues = 0.0
        #: The queues that were empty at the previous look.
        self._empty: set[str] = set()
        self._reporting: set[str] = set()
        #: The end of the last gap, and the finished tasks before it that are yet to be looked up.
        self._gap = 0.0
        self._finished: list[str] = []
        #: The revokes and ignored tasks of the previous review, as an id and a time.
        self._seen: set[tuple[str, float]] = set()

    def run(self, cluster: Cluster) -> None:
        """Compare the history with ``cluster``. Raise `RedisError` if the result store does not answer."""
        self._cluster = cluster
        until = self._history.coverage().until
        self._of_store(self._until - CLOCK_TOLERANCE)
        self._until = until
        if gap := max((gap.until for gap in self._history.gaps() if gap.until <= until), default=0):
            self._of_gap(gap)
        backlog = None
        if time.monotonic() > self._next_queues:
            self._next_queues = time.monotonic() + _QUEUES_INTERVAL
            backlog = cluster.backlog()
            with self._writer.database:
                self._writer.add_backlog(time.time(), backlog)
        if until < time.time() - MAX_LAG:  # the events that explain the cluster's state are yet to come
            return
        self._of_nodes(until - counters.INTERVAL)
        overdue = self._of_waiting(until)
        if backlog is not None:
            self._of_empty_queues(backlog | overdue, until - MAX_LAG)
            self._of_filled_queues(backlog, until - MAX_LAG)

    def _of_store(self, since: float) -> None:
        """Look up each new revoke, and each task that may have stored its own state before `Ignore`."""
        ignored = self._history.stale({State.IGNORED}, since=since)
        recent = {(task.id, task.updated) for task in ignored}
        recent.update(revokes.between(self._cluster.store, since, time.time() + CLOCK_TOLERANCE))
        known: set[str] = set()  # a revoke can arrive before the task's first event
        self._revise((task_id for task_id, _ in recent - self._seen), lambda task: known.add(task.id))
        self._seen = {entry for entry in recent if entry in self._seen or entry[0] in known}

    def _of_gap(self, until: float) -> None:
        """Doubt the unfinished tasks, and look up the finished ones, which may have been sent again."""
        if until > self._gap and not self._finished:
            successes = self._history.search(Filter(state="SUCCESS", until=until), _MOST)
            failures = self._history.stale({State.FAILURE}, before=until, limit=_MOST_FAILURES)
            self._finished = [task.id for task in reversed(successes)] + [task.id for task in failures]
            self._gap = until
        doubtful = [task.id for task in self._history.stale(UNFINISHED, before=until, limit=_MOST)]
        self._revise(doubtful + self._finished[-_STEP:], lambda task: task.note_gap(until))
        del self._finished[-_STEP:]

    def _of_nodes(self, before: float) -> None:
        """End the attempts of each node that has restarted, and doubt those of a node without a report."""
        reports = {
            node: each for node, each in node_reports.read(self._cluster.store).items() if not each.final
        }
        idle_since = before - counters.KEPT - CLOCK_TOLERANCE  # no report is older

        def judge(task: Task) -> None:
            if task.reported not in HELD:
                return
            attempt = task.attempts[-1]
            report = reports.get(attempt.node)
            if not report:
                task.doubt = task.doubt or Doubt.SILENT
            elif report.started > (attempt.started or attempt.received or task.updated):
                attempt.state, task.doubt = State.INTERRUPTED, Doubt.NONE
            elif not report.busy and attempt.state is State.STARTED and task.updated < idle_since:
                task.doubt = Doubt.GONE
            elif task.doubt is Doubt.SILENT:
                task.doubt = Doubt.NONE

        ids = [
            task.id
            for states, idle in (({State.RECEIVED}, 0), ({State.STARTED}, idle_since))
            for task in self._history.stale(states, before=before)
            if not (report := reports.get(task.node))
            or task.updated < max(report.started, 0 if report.busy else idle)
        ]
        for node in reports.keys() - self._reporting:
            unknown = self._history.search(Filter(state="UNKNOWN", node=node), _MOST)
            ids += [task.id for task in unknown if task.reported in HELD]
        self._revise(ids, judge)
        self._reporting = set(reports)

    def _of_waiting(self, until: float) -> dict[str, int]:
        """End the wait of each task for which the broker has no message, or that has a result after all.

        Return how many of each queue's oldest tasks are overdue in the delay queues, if any are.
        """
        database, ids, overdue = self._writer.database, list[str](), Counter[str]()
        for queue, room in self._cluster.room().items():
            with database:
                waiting.forget(database, queue, room, until - waiting.COUNTED)
            oldest = waiting.oldest(database, queue, until - MAX_LAG, _OLDEST)
            overdue.update(queue for each in oldest if each.delay and each.arrives < until - MAX_LAG)
            ids += (each.task.id for each in oldest)
        self._revise(ids, lambda _: None)
        return overdue

    def _of_empty_queues(self, backlog: dict[str, int], before: float) -> None:
        """Doubt the tasks that should be waiting in an empty queue. A purge sends no event."""
        previous, self._empty = self._empty, {queue for queue, ready in backlog.items() if not ready}
        empty = (previous & self._empty) - {""}  # a single count may be from a queue that is recovering
        # No message has the id of a replaced task until the last step of its replacement is sent.
        missing = self._history.stale(IN_BROKER - {State.REPLACED}, before=before, queues=empty, limit=_MOST)
        ids = [task.id for task in missing]
        for view in ("DELAYED", "RETRY") if DELAYED in empty else ():
            delayed = self._history.search(Filter(state=view, until=before), _MOST)
            ids += [task.id for task in delayed if task.is_delayed]
        self._revise(ids, lambda task: setattr(task, "doubt", Doubt.GONE))

    def _of_filled_queues(self, backlog: dict[str, int], before: float) -> None:
        """Lift the doubt of a queue's missing tasks if the broker has enough messages for them after all."""
        if not any(backlog.values()):
            return
        missing: dict[str, list[str]] = defaultdict(list)
        for task in self._history.search(Filter(state="UNKNOWN"), _MOST):
            if task.doubt is Doubt.GONE and task.reported in IN_BROKER:
                missing[DELAYED if task.is_delayed else task.queue].append(task.id)
        for queue in missing.keys() & backlog.keys() - {""}:
            if queue == DELAYED:
                others = [Filter(state="DELAYED"), Filter(state="RETRY")]
            else:  # the count is a few seconds old, so it includes tasks that have started since
                others = [Filter(queue=queue, state="WAITING"), Filter(queue=queue, since=before)]
            spare = backlog[queue] - sum(self._history.count(each, backlog[queue]) for each in others)
            if spare >= len(missing[queue]):
                self._revise(missing[queue], lambda task: setattr(task, "doubt", Doubt.NONE))

    def _revise(self, ids: Iterable[str], change: Callable[[Task], None]) -> None:
        """Apply ``change`` to each task, and then what the result store knows of it."""
        remaining = list(ids)
        for start in range(0, len(remaining), _STEP):
            step = remaining[start : start + _STEP]
            stored = dict(zip(step, results.read(self._cluster.store, step), strict=True))
            with self._writer.revising(step) as tasks:
                for task in tasks:
                    change(task)
                    stored[task.id].update(task)
