"""Watch the tasks of new worker nodes while the nodes that they replace still run. `canary_rule` decides.

The old node on the same host is the baseline. It shares the new node's queues, host and outages, and it
exists on a cluster of one host too. To stop a release, the handover only has to remove the new node.
"""

from __future__ import annotations

import threading
import time
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.operations.canary_rule import Look, Runs, Trial
from clusterkit.runtime.contract.counters import BAD_OUTCOMES
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.replies import OUTCOMES_COMMAND, Outcomes

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from celery import Celery
    from kombu import Connection

    from clusterkit.ops.inventory.model.canary import Canary
    from clusterkit.ops.remote.handover import Pair

#: Seconds between two looks.
INTERVAL: Final = 1.0
#: The fewest looks at a busy host. The rule needs at least three to stop a release.
MIN_LOOKS: Final = 5
#: A new and an old node count as idle if together they started fewer tasks in the last 15 s.
_MIN_RECENT: Final = 5
#: Seconds to wait for the nodes' replies, and the number of missed replies after which a node is left out.
_REPLY_TIMEOUT, _MAX_MISSED = 5.0, 4
#: With fewer runs, the rule misses many releases that fail in a fifth of their runs.
_FEW_RUNS: Final = 100
_VERBS: Final = {
    "failed": "failed",
    "retried": "was retried",
    "requeued": "crashed or was requeued",
    "rejected": "was dead-lettered",
}

#: Celery node name -> its reply to `OUTCOMES_COMMAND`.
Replies = dict[str, Outcomes]


class Watch:
    """Judges one release, which has ``names`` task names, on all hosts. ``report`` shows the progress.

    ``stop_first`` names the inventory's worker nodes whose old node has stopped before the new one starts.
    """

    def __init__(
        self, settings: Canary, names: int, report: Callable[[str], None], stop_first: Collection[str] = ()
    ) -> None:
        self._settings, self._report, self._stop_first = settings, report, stop_first
        self._trial = Trial(names)
        #: Held during a look. The hosts of a batch wait in one thread each, and share the looks.
        self._lock = threading.Lock()
        self._looks, self._looked_at = 0, 0.0
        self._replies: Replies = {}
        self._missed: Counter[str] = Counter()
        #: New nodes whose old node still serves, and new nodes of hosts that have passed.
        self._beside: list[Pair] = []
        self._passed: list[Pair] = []
        #: (old node, task) for each task that had a bad run on that node.
        self._flawed: set[tuple[str, str]] = set()
        #: By the inventory's node name: the new release's runs, and when the first was watched.
        self._runs: Counter[str] = Counter()
        self._since: dict[str, float] = {}
        #: The new nodes that could not be compared with an old one, and why.
        self._unjudged: dict[str, str] = {}
        #: The new nodes that replace no running node. A failed handover does not remove them.
        self.unpaired: list[str] = []
        #: The traceback or error of one of the regression's bad runs. It may contain the app's secrets.
        self.example = ""

    @property
    def regression(self) -> str:
        """A description of what the new release does worse, with both rates; "" if nothing."""
        if not (found := self._trial.regression):
            return ""
        return (
            f"task {found.task} {_VERBS[found.outcome]} in {found.new} on the new release,"
            f" and in {found.old} on the old release"
        )

    def remarks(self) -> list[str]:
        """Return notes about how much was seen of a release that passed."""
        compared = self._trial.compared
        runs = sum(compared.values())
        seen = f"the canary check compared {runs} runs of {len(compared)} task names with the old release"
        if not runs:
            notes = ["the canary check saw too few tasks to compare the release with the old one"]
        elif self._trial.is_suspect or runs < _FEW_RUNS:
            notes = [f"{seen}: too few to rule out a regression"]
        else:
            notes = [f"{seen}, and found no regression"]
        return notes + [f"the canary check left out {node}: {why}" for node, why in self._unjudged.items()]

    def __call__(self, app: Celery, pairs: Sequence[Pair], canceled: Callable[[], bool]) -> str:
        """Watch the ready nodes of one host until enough is known. Return the `regression`, or ""."""
        watched, start = [pair for pair in pairs if pair.has_old], time.monotonic()
        with self._lock:
            self._unjudged |= {one.new: "it replaces no running node" for one in pairs if not one.has_old}
            self._unjudged |= {
                one.new: "it has stop_first" for one in watched if _name(one) in self._stop_first
            }
            self.unpaired += [one.new for one in pairs if not one.has_old]
            self._beside += watched
            for pair in watched:
                self._since.setdefault(_name(pair), start)
            first_look = self._looks
        connection = app.connection_for_write()
        try:
            while watched and not canceled():
                with self._lock:
                    is_first = self._looks == first_look
                    if not self.regression and (is_first or time.monotonic() - self._looked_at >= INTERVAL):
                        self._look(partial(_ask, app, connection))
                    if self.regression or self._has_seen_enough(watched, start, self._looks - first_look):
                        break
                time.sleep(INTERVAL / 10)
        finally:
            connection.collect()
            with self._lock:
                self._beside = [pair for pair in self._beside if pair not in watched]
                self._passed += watched
        return self.regression

    def _has_seen_enough(self, pairs: Sequence[Pair], start: float, looks: int) -> bool:
        now, limits = time.monotonic(), self._settings
        busy = [_name(pair) for pair in pairs if pair.new not in self._unjudged and not self._is_idle(pair)]
        if not busy or now - start >= limits.seconds:
            return True
        # Earlier batches count, so that a release to many hosts does not wait in full for each batch.
        is_known = all(
            self._runs[one] >= limits.tasks or now - self._since[one] >= limits.seconds for one in busy
        )
        return is_known and looks > MIN_LOOKS and not self._trial.is_suspect

    def _is_idle(self, pair: Pair) -> bool:
        recent = [self._replies[node]["recent"] for node in (pair.new, pair.old) if node in self._replies]
        return len(recent) > 1 and sum(recent) < _MIN_RECENT

    def _look(self, ask: Callable[..., Replies]) -> None:
        beside = [pair for pair in self._beside if pair.new not in self._unjudged]
        passed = [pair for pair in self._passed if pair.new not in self._unjudged]
        owners = {pair.old: pair for pair in beside} | {pair.new: pair for pair in (*beside, *passed)}
        replies = ask(list(owners))
        for node, pair in owners.items():
            self._missed[node] = 0 if node in replies else self._missed[node] + 1
            if self._missed[node] >= _MAX_MISSED:
                self._unjudged[pair.new] = f"{node} does not answer"
            elif "error" in replies.get(node, ()):
                self._unjudged[pair.new] = f"{node} does not count the outcomes of its tasks"
                del replies[node]
        runs = {node: _between(self._replies[node], replies[node]) for node in replies.keys() & self._replies}
        self._replies, self._looks, self._looked_at = replies, self._looks + 1, time.monotonic()
        look = self._compare(runs, beside, passed)
        self._trial = self._trial.after(look)
        for (name, _), (new, _) in look.items():
            self._runs[name] += new["started"]
        self._report(f"comparing the new release with the old one: {self._runs.total()} runs")
        if found := self._trial.regression:
            nodes = [pair.new for pair in (*beside, *passed) if pair.new in replies]
            examples = (
                one.get("example") for one in ask(nodes, task=found.task, outcome=found.outcome).values()
            )
            self.example = str(next(filter(None, examples), ""))

    def _compare(
        self, runs: dict[str, dict[str, Runs]], beside: Sequence[Pair], passed: Sequence[Pair]
    ) -> Look:
        """Sum the ``runs`` (by node and task) of the new and of the old nodes that have the same name."""
        look: Look = {}

        def add(pair: Pair, task: str, side: int, counted: Runs) -> None:
            look.setdefault((_name(pair), task), (Runs(), Runs()))[side].update(counted)

        complete = [pair for pair in beside if pair.new in runs and pair.old in runs]
        for pair in complete:
            for side, node in enumerate((pair.new, pair.old)):
                for task, counted in runs[node].items():
                    add(pair, task, side, counted)
            old = runs[pair.old]
            self._flawed |= {(pair.old, task) for task in old if any(old[task][one] for one in BAD_OUTCOMES)}
        for pair in (one for one in passed if _name(one) in map(_name, complete)):
            for task, counted in runs.get(pair.new, {}).items():
                # Its baseline is now on other hosts, where a task that fails only on its host would succeed.
                if (pair.old, task) not in self._flawed:
                    add(pair, task, 0, counted)
        return look


def _name(pair: Pair) -> str:
    return logical(pair.new).partition("@")[0]


class _AllAnswered(Exception):  # noqa: N818 - not an error
    """Ends the wait for replies."""


def _ask(app: Celery, connection: Connection, nodes: list[str], **arguments: str) -> Replies:
    """Return the replies of those ``nodes`` that answer in time; none if the broker is unreachable."""
    replies: Replies = {}
    if not nodes:  # an empty destination means all nodes
        return replies

    def receive(reply: Replies) -> None:
        replies.update(reply)
        if len(replies) == len(nodes):
            raise _AllAnswered

    # kombu 5.7 counts a late reply to an earlier command towards `limit`, and would miss a current one.
    options: dict[str, Any] = {
        "timeout": _REPLY_TIMEOUT,
        "limit": _MAX_MISSED * len(nodes),
        "callback": receive,
    }
    try:
        connection.connect()  # unlike Celery, this does not retry for as long as the broker is down
        app.control.broadcast(OUTCOMES_COMMAND, arguments, nodes, connection, reply=True, **options)
    except _AllAnswered:
        pass
    except Exception:  # noqa: BLE001 - a broker failover is no reason to stop; `remarks` names the nodes
        connection.collect()
    return replies


def _between(before: Outcomes, after: Outcomes) -> dict[str, Runs]:
    """Return the runs by task name between two replies of a node."""
    earlier = before["tasks"] if before["pid"] == after["pid"] else {}
    runs = {task: Runs(counts) - Runs(earlier.get(task, {})) for task, counts in after["tasks"].items()}
    return {task: counted for task, counted in runs.items() if counted}
