"""Check that a cluster works by sending a small test task (a probe) through every queue to every worker.

Probes have the highest priority, so that they pass a backlog instead of adding to it. They still need a free
slot, which can take hours. A deployment therefore also counts a worker as healthy if it is running the app's
own tasks. No probes are sent to a paused queue; its workers must confirm the pause instead.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Any

from amqp.exceptions import AMQPError, MessageNacked
from kombu.exceptions import OperationalError
lazy from celery import Celery
lazy from celery.result import AsyncResult

from clusterkit.runtime.contract import counters, priority_order
from clusterkit.runtime.contract.node_name import ANY_REPLICA, logical
from clusterkit.runtime.core.builtin.probe import PROBE
from clusterkit.runtime.core.store import node_reports, paused_queues
from clusterkit.runtime.errors import PublishTimeoutError
from clusterkit.runtime.monitor.queues.pausing import obstacle, sync_pauses
lazy from clusterkit.ops.inventory.model import Cluster, WorkerNode

_RESEND_INTERVAL = 1.0
_POLL_INTERVAL = 0.05
#: Long enough for every running node to write a new report between two checks.
_REPORT_CHECK_INTERVAL = 1.5 * counters.INTERVAL

type Report = Callable[[str], None]


@dataclass
class Probes:
    """The outcome of the test tasks. ``answers[queue][node]`` is the round-trip time in milliseconds."""

    answers: dict[str, dict[str, float]]
    missing: dict[str, list[str]] = field(default_factory=dict)
    busy: dict[str, list[str]] = field(default_factory=dict)
    """Queue -> nodes that did not answer because they are busy with other tasks."""
    paused: dict[str, list[str]] = field(default_factory=dict)
    """Paused queue -> nodes that have confirmed the pause."""

    @property
    def complete(self) -> bool:
        """Whether every worker ran a test task from each of its queues, or was skipped for being busy."""
        return not self.missing

    def describe_missing(self) -> list[str]:
        """Return a line per node that did not answer."""
        return [
            f"{node} did not {'confirm the pause of' if queue in self.paused else 'answer on'} queue {queue}"
            for queue, nodes in self.missing.items()
            for node in nodes
        ]


def probe(  # noqa: PLR0913 - options by name
    app: Celery,
    cluster: Cluster,
    *,
    deadline: float,
    report: Report = lambda _: None,
    but: Collection[str] = (),
    accept_busy: bool = False,
    nodes: list[tuple[str, WorkerNode]] | None = None,
    watch: Callable[[Collection[str]], None] = lambda _: None,
) -> Probes:
    """Send test tasks to every queue until all its workers have answered, or ``deadline`` seconds pass.

    The broker delivers round-robin, so a few tasks are enough to reach every worker. While a worker has not
    answered, its queue gets more test tasks each second, unless they would pile up. Queues in ``but`` are
    skipped. If ``accept_busy`` is true, the function does not wait for workers that are busy with other
    tasks. ``nodes`` are the workers to wait for; by default, those on the hosts. ``watch`` gets the nodes
    that have not answered, each second, and may raise an error.
    """
    priority = 0 if cluster.priority_order == "redis" else priority_order.LAST
    run = _Run(app, cluster.expected_nodes() if nodes is None else nodes, but, priority)
    expires = time.monotonic() + deadline
    next_round = next_check = 0.0
    total = run.remaining()
    while run.remaining() and time.monotonic() < expires:
        if time.monotonic() >= next_round:
            watch(run.silent_nodes())
            run.send()
            next_round = time.monotonic() + _RESEND_INTERVAL
            report(f"{total - run.remaining()} of {total} answered")
        run.gather()
        if accept_busy and time.monotonic() >= next_check:
            run.skip_busy_nodes()
            next_check = time.monotonic() + _REPORT_CHECK_INTERVAL
        time.sleep(_POLL_INTERVAL)
    return run.finish()


class _Run:
    def __init__(
        self, app: Celery, nodes: list[tuple[str, WorkerNode]], but: Collection[str], priority: int
    ) -> None:
        self._app, self._nodes = app, len(nodes)
        self._priority = priority
        self._missing: dict[str, set[str]] = defaultdict(set)
        for name, node in nodes:
            for queue in node.queues:
                if queue not in but:
                    self._missing[queue].add(name)
        self._found = Probes({queue: {} for queue in self._missing})
        self._sent: dict[AsyncResult, tuple[str, float]] = {}
        self._full: set[str] = set()
        #: Celery node name -> time and content of its report at the last check.
        self._seen: dict[str, tuple[float, counters.Report]] = {}

    def remaining(self) -> int:
        return sum(map(len, self._missing.values()))

    def silent_nodes(self) -> set[str]:
        return {node for nodes in self._missing.values() for node in nodes}

    def send(self) -> None:
        paused = paused_queues.read(
            self._app.backend.client, self._missing
        )  # each time: a pause needs no lock
        self._confirm([queue for queue in paused if self._missing[queue]])
        reports = node_reports.read(self._app.backend.client).values()
        for queue in self._missing:
            try:
                for _ in range(0 if queue in self._full or queue in paused else self._wanted(queue, reports)):
                    result = self._app.send_task(PROBE, queue=queue, priority=self._priority)
                    self._sent[result] = (queue, time.monotonic())
            except PublishTimeoutError as error:
                if not isinstance(error.__cause__, MessageNacked):
                    raise
                self._full.add(queue)

    def _wanted(self, queue: str, reports: Collection[counters.Report]) -> int:
        """Return how many probes to send: at most two wait for each node, and none behind stuck tasks."""
        wanted = 2 * len(self._missing[queue])
        unanswered = sum(sent_to == queue for sent_to, _ in self._sent.values())
        standstills = [report.standstill for report in reports if queue in report.queues]
        is_stuck = bool(standstills) and all(standstills)
        if wanted and (unanswered or is_stuck) and self._has_backlog(queue):
            return 0 if is_stuck else wanted - unanswered
        return wanted

    def _has_backlog(self, queue: str) -> bool:
        try:
            with self._app.connection_for_write() as connection, connection.channel() as channel:
                return bool(channel.queue_declare(queue, passive=True).message_count)
        except OSError, AMQPError, OperationalError:  # the publish retries, and reports what is wrong
            return False

    def _confirm(self, paused: list[str]) -> None:
        replies = sync_pauses(self._app, self._nodes) if paused else {}
        self._nodes += len(replies) == self._nodes  # an external node's reply may have taken a place
        for queue in paused:
            confirmed = self._found.paused.setdefault(queue, [])
            for name, reply in replies.items():
                if logical(name) in self._missing[queue] and not obstacle(reply, queue, paused=True):
                    self._missing[queue].remove(logical(name))
                    confirmed.append(logical(name))

    def gather(self) -> None:
        for result in [result for result in self._sent if result.ready()]:
            queue, at = self._sent.pop(result)
            value: Any = result.result
            if result.successful():
                node = logical(value["node"])
                self._found.answers[queue].setdefault(node, (time.monotonic() - at) * 1000)
                # A replica that has just started was not known by name.
                self._missing[queue] -= {node, f"{node.partition('@')[0]}@{ANY_REPLICA}"}
            result.forget()

    def skip_busy_nodes(self) -> None:
        """Stop waiting for nodes that have been busy with other tasks since the last check."""
        store = self._app.backend.client
        written = {name.decode(): at for name, at in store.zrange(counters.INDEX, 0, -1, withscores=True)}
        before, self._seen = (
            self._seen,
            {name: (written.get(name, 0), report) for name, report in node_reports.read(store).items()},
        )
        backlogs = self._full | {
            queue for queue, at in self._sent.values() if time.monotonic() - at >= _REPORT_CHECK_INTERVAL
        }
        self._full.clear()  # a full queue may accept messages again by now
        for name in before.keys() & self._seen.keys():
            (then, earlier), (now, report), node = before[name], self._seen[name], logical(name)
            if now <= then:  # a hung node's last report stays in the store for a while
                continue
            for queue in report.queues:
                waiting = node in self._missing.get(queue, ())
                if waiting and is_busy(earlier, report, backlog=queue in backlogs):
                    self._missing[queue].remove(node)
                    self._found.busy.setdefault(queue, []).append(node)

    def finish(self) -> Probes:
        for result in self._sent:
            result.forget()
        self._found.missing = {queue: sorted(nodes) for queue, nodes in self._missing.items() if nodes}
        return self._found


def is_busy(before: counters.Report, now: counters.Report, *, backlog: bool) -> bool:
    """Return whether a worker is too busy to answer a test task, judging by two of its statistics reports.

    A worker is busy if the app's tasks occupy its whole pool. If its queue has a ``backlog``, a worker also
    counts as busy if it started one of the app's tasks between the reports ``before`` and ``now``.
    """
    earlier, tasks = ([task for name, task in each.tasks.items() if name != PROBE] for each in (before, now))
    started = sum(task.started for task in tasks)
    if backlog and started > sum(report.started for report in earlier):
        return True
    running = started - sum(task.succeeded + task.failed + task.retried for task in tasks)
    return min(running, now.busy) >= now.slots
