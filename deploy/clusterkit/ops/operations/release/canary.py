"""Watch the tasks of new worker nodes while the nodes that they replace still run, and give a verdict.

The old node on the same host is the baseline. It shares the new node's queues, host and outages, and it
exists on a cluster of one host too. To stop a release, the handover only has to remove the new node. All
other nodes are asked too, because they may run the tasks that the new release sends.
"""

import threading
import time
from collections import Counter
from functools import partial
from typing import Any, Final
lazy from collections.abc import Callable, Sequence

lazy from celery import Celery
lazy from kombu import Connection

from clusterkit.ops.operations.release.canary_rule import STUCK
from clusterkit.ops.operations.release.canary_runs import Comparison, Releases, Replies, listed, name_of
from clusterkit.ops.remote import direct
from clusterkit.runtime.contract.replies import HURRY_COMMAND, OUTCOMES_COMMAND
from clusterkit.runtime.core.store import node_reports, paused_queues
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.inventory.model.canary import Canary
lazy from clusterkit.ops.inventory.model.workers import WorkerNode
lazy from clusterkit.ops.remote.handover import Pair
lazy from clusterkit.ops.state.records.release_entry import Verdict
lazy from clusterkit.runtime.contract import counters

#: Seconds between two looks.
INTERVAL: Final = 1.0
#: The fewest looks at a busy host. The rule needs at least three to stop a release.
MIN_LOOKS: Final = 5
#: Seconds after a look at all hosts in which a host's first look is only at its own nodes.
_OWN_LOOKS: Final = 5.0
#: The most nodes that get a command one by one. A broadcast needs only one confirmation by the broker.
_MAX_DIRECT: Final = 16
#: A new and an old node count as idle if together they started fewer tasks in the last 15 s.
_MIN_RECENT: Final = 5
#: Seconds to wait for the nodes' replies, and the number of missed replies after which a node is given up.
_REPLY_TIMEOUT, _MAX_MISSED = 5.0, 4
_SENT_BY_NEW: Final = "a retry keeps the arguments that the new release chose, so those calls may fail again"


class Watch:
    """Judges the new one of two ``releases`` on all hosts. ``report`` shows the progress.

    ``nodes`` are the worker nodes of the hosts that get the release.
    """

    def __init__(
        self,
        settings: Canary,
        releases: Releases,
        report: Callable[[str], None],
        nodes: Sequence[WorkerNode] = (),
    ) -> None:
        self._settings, self._releases, self._report = settings, releases, report
        self._stop_first = {node.name for node in nodes if node.stop_first}
        self._solo = {node.name for node in nodes if node.pool == "solo"}
        #: The names of the nodes that no host has switched yet.
        self._awaited = {node.name for node in nodes}
        self._seen = Comparison(settings, releases)
        #: Held during a look. The hosts of a batch wait in one thread each, and share the looks.
        self._lock = threading.Lock()
        self._looks, self._looked_at = 0, 0.0
        #: By node: the replies that it has missed in a row, and those of them at which another node answered.
        self._missed, self._missed_alone = Counter[str](), Counter[str]()
        #: New nodes whose old node still serves, and new nodes of hosts that have passed.
        self._beside: list[Pair] = []
        self._passed: list[Pair] = []
        #: The stored metrics of all nodes that consume.
        self._reports: dict[str, counters.Report] = {}
        #: By the inventory's node name: when the first was watched.
        self._since: dict[str, float] = {}
        #: The new nodes that could not be compared with an old one, and why.
        self._unjudged: dict[str, str] = {}
        #: The new nodes that replace no running node. A failed handover does not remove them.
        self.unpaired: list[str] = []
        #: What the new release does worse; "" if nothing.
        self.regression = ""
        #: The traceback or error of one of the regression's bad runs. It may contain the app's secrets.
        self.example = ""
        #: Why the release must not go on: its `regression`, or too little evidence if that is required.
        self.refusal = ""
        #: Whether a comparison was given up, because a new node exited or the playbook was stopped.
        self.was_canceled = False

    @property
    def verdict(self) -> Verdict:
        """The verdict on the runs so far."""
        return "stopped" if self.regression else "not enough evidence" if self._seen.lacks() else "passed"

    @property
    def blamed(self) -> str:
        """The task of the `regression`; "" if there is none."""
        return self._seen.regression.task if self._seen.regression else ""

    @property
    def as_sender(self) -> bool:
        """Whether the `regression` is in the calls that the new release has sent."""
        return bool(self._seen.regression and self._seen.regression.by_sender)

    def lacks(self) -> str:
        """Return why the verdict is `not enough evidence`, or ""."""
        return self._seen.lacks()

    def owes_evidence(self) -> bool:
        """Return whether an earlier stop is not cleared, unless only a later host may run its task."""
        return not self._releases.allow_stopped and any(
            self._seen.uncleared(stop)
            for stop in self._releases.stops
            if not self._awaited or (not stop.as_sender and self._seen.has_run(stop.blamed))
        )

    def _needs_evidence(self) -> bool:
        return self.owes_evidence() or (self._settings.require_evidence and bool(self.lacks()))

    def summary(self) -> str:
        """Return the verdict on a release that was not stopped, with its reason."""
        if lacks := self._seen.lacks():
            return f"the canary check has not enough evidence: {lacks}"
        successes = self._seen.successes()
        runs, names = counted(successes.total(), "run"), counted(len(successes), "task name")
        return f"the canary check passed: {runs} of {names} succeeded"

    def was_idle(self) -> bool:
        """Return whether every node was compared, and there was no run or failure to report."""
        return not (self._unjudged or self._seen.successes().total() or self._seen.failures())

    def unseen_tasks(self) -> tuple[str, ...]:
        """Return the sorted names of all tasks that were not seen to succeed on the new release."""
        return tuple(sorted(set(self._releases.tasks) - self._seen.successes().keys()))

    def remarks(self) -> list[str]:
        """Return notes about what was not seen, and then one about any failures of both sides."""
        unseen = () if self.regression else self.unseen_tasks()
        return [
            *([f"not seen to succeed on the new release: {listed(unseen)}"] if unseen else []),
            *(f"the canary check left out {node}: {why}" for node, why in self._unjudged.items()),
            *([_SENT_BY_NEW] if self.as_sender else []),
            *filter(None, [self._seen.failures()]),
        ]

    def __call__(self, app: Celery, pairs: Sequence[Pair], canceled: Callable[[], bool]) -> str:
        """Watch the ready nodes of one host until enough is known. Return the `refusal`, or ""."""
        watched, start = [pair for pair in pairs if pair.has_old], time.monotonic()
        reports = _reports(app) if watched else {}
        paused = _paused(app, {queue for pair in watched for queue in pair.queues})
        with self._lock:
            self._unjudged |= {pair.new: "it replaces no running node" for pair in pairs if not pair.has_old}
            self._unjudged |= {
                pair.new: "it has stop_first" for pair in watched if name_of(pair) in self._stop_first
            }
            self.unpaired += [pair.new for pair in pairs if not pair.has_old]
            self._awaited -= set(map(name_of, pairs))
            self._beside += watched
            self._reports |= reports
            self._seen.paused |= paused
            for pair in watched:
                self._since.setdefault(name_of(pair), start)
            first_look = self._looks
        connection = app.connection_for_write()
        try:
            while watched:
                if canceled():
                    self.was_canceled = True
                    return self.refusal
                with self._lock:
                    is_first = self._looks == first_look
                    age = time.monotonic() - self._looked_at
                    if not self.refusal and is_first and age < _OWN_LOOKS:
                        first_look -= 1  # it counts only for this host
                        self._look(partial(_ask, app, connection), of_all=False, only=watched)
                    elif not self.refusal and (is_first or age >= INTERVAL):
                        self._look(partial(_ask, app, connection), of_all=not is_first)
                    if self.refusal or self._has_seen_enough(watched, start, self._looks - first_look):
                        break
                time.sleep(INTERVAL / 10)
        finally:
            connection.collect()
            with self._lock:
                self._beside = [pair for pair in self._beside if pair not in watched]
                self._passed += watched
                self._seen.close(watched)
        with self._lock:
            if not self.regression and self._needs_evidence():
                self.refusal = self.summary()
        return self.refusal

    def _has_seen_enough(self, pairs: Sequence[Pair], start: float, looks: int) -> bool:
        now, limits, seen = time.monotonic(), self._settings, self._seen
        pairs = [pair for pair in pairs if pair.new not in self._unjudged]
        # Wait until a silent node answers again, or is given up.
        if any(self._missed[pair.new] for pair in pairs):
            return False
        if not pairs or now - start >= limits.seconds:
            return True
        if seen.is_open(pairs) or self._needs_evidence():
            return False
        busy = [name_of(pair) for pair in pairs if (n := seen.recent(pair)) is None or n >= _MIN_RECENT]
        # Earlier batches count, so that a release to many hosts does not wait in full for each batch.
        return all(
            looks > MIN_LOOKS
            and (seen.successes(node).total() >= limits.tasks or now - self._since[node] >= limits.seconds)
            for node in busy
        )

    def _look(self, ask: Callable[..., Replies], *, of_all: bool, only: Sequence[Pair] = ()) -> None:
        """Ask the nodes, and judge the replies. Only ``of_all`` includes the nodes that are in no pair."""
        beside = [pair for pair in only or self._beside if pair.new not in self._unjudged]
        passed = [pair for pair in self._passed if pair.new not in self._unjudged and not only]
        owners = {pair.old: pair for pair in beside} | {pair.new: pair for pair in (*beside, *passed)}
        stopped = {pair.old for pair in (*self._beside, *self._passed)}
        others = [
            node for node in self._reports.keys() - owners - stopped if of_all and not self._missed[node]
        ]
        compared = [node for pair in beside for node in (pair.new, pair.old)]
        answers = ask(OUTCOMES_COMMAND, [*owners, *others], compared=compared)
        if not only:
            self._looks, self._looked_at = self._looks + 1, time.monotonic()
        for node in (*owners, *others):
            self._missed[node] = 0 if node in answers else self._missed[node] + 1
            self._missed_alone[node] = self._missed_alone[node] + 1 if answers and node not in answers else 0
        replies = {node: answer for node, answer in answers.items() if "latest" in answer}
        new = {pair.new for pair in owners.values()}
        new |= {node for node, report in self._reports.items() if report.release == self._releases.new}
        self._seen.add(replies, beside, passed, new)
        self._report(f"comparing the new release with the old one: {self._seen.successes().total()} runs")

        if found := self._seen.regression:
            self.regression = self.refusal = self._seen.describe(found)
            if found.outcome == STUCK:  # or the runs would hold their messages for the whole stop timeout
                ask(HURRY_COMMAND, list(new & replies.keys()))
            else:
                nodes = list(replies if found.by_sender else new & replies.keys())
                examples = ask(OUTCOMES_COMMAND, nodes, task=found.task, outcome=found.outcome).values()
                self.example = next(filter(None, (example.get("example") for example in examples)), "")
            return
        for node, pair in owners.items():
            if node in answers and node not in replies:
                self._unjudged[pair.new] = f"{node} does not count the outcomes of its tasks"
            elif node == pair.new and self._missed_alone[node] >= _MAX_MISSED and not self._may_be_busy(pair):
                self.regression = self.refusal = f"the new node {node} has stopped answering"
            elif self._missed[node] >= _MAX_MISSED:
                self._unjudged[pair.new] = f"{node} does not answer"

    def _may_be_busy(self, pair: Pair) -> bool:
        """Return whether a silent node may only be busy: a solo node cannot answer during a task."""
        if name_of(pair) not in self._solo:
            return False
        longest = self._seen.longest(pair)
        return longest is None or longest * self._settings.slowdown > _MAX_MISSED * _REPLY_TIMEOUT


def _reports(app: Celery) -> dict[str, counters.Report]:
    """Return the stored metrics of the nodes that consume; none if the result store is unreachable."""
    try:
        found = node_reports.read(app.backend.client)
    except Exception:  # noqa: BLE001 - the pairs can be compared without them
        return {}
    return {node: report for node, report in found.items() if report.queues and not report.final}


def _paused(app: Celery, queues: set[str]) -> set[str]:
    """Return those ``queues`` that are paused; none if the result store is unreachable."""
    try:
        return set(paused_queues.read(app.backend.client, queues))
    except Exception:  # noqa: BLE001 - as in `_reports`
        return set()


def _ask(app: Celery, connection: Connection, command: str, nodes: list[str], **arguments: Any) -> Replies:
    """Return the replies of those ``nodes`` that answer in time; none if the broker is unreachable."""
    if not nodes:  # an empty destination means all nodes
        return {}
    try:
        connection.connect()  # unlike Celery, this does not retry for as long as the broker is down
        is_direct = len(nodes) <= _MAX_DIRECT and sum(direct.accepting(app, nodes).values()) == len(nodes)
        return direct.ask(
            app, connection, command, nodes, timeout=_REPLY_TIMEOUT, arguments=arguments, is_direct=is_direct
        )
    except Exception:  # noqa: BLE001 - a broker failover is no reason to stop; `remarks` names the nodes
        connection.collect()
        return {}
