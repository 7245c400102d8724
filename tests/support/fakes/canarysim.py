"""Simulates a release on one host. The nodes' `Counters` and the `Watch` are real; time and tasks are not."""

from __future__ import annotations

import contextlib
import heapq
import math
import random
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, Final, NamedTuple
from unittest import mock

from clusterkit.ops.inventory.model.canary import Canary
from clusterkit.ops.operations.release import canary
from clusterkit.ops.operations.release.canary_runs import Releases, Replies
from clusterkit.ops.remote.handover import Pair
from clusterkit.runtime.contract import counters
from clusterkit.runtime.contract.replies import Outcomes
from clusterkit.runtime.core import task_counters

TASK: Final = "pay"
PAIR: Final = Pair("cpu.b@h1", "cpu@h1", ())
#: The release `new` of an app with 20 task names, of which only `TASK` runs.
RELEASES: Final = Releases("new", "old", [TASK, *map(str, range(19))])
#: Stands in for the Celery app, of which a `Watch` needs nothing else if `scripted` answers for the nodes.
APP: Final[Any] = SimpleNamespace(connection_for_write=lambda: SimpleNamespace(collect=lambda: None))
#: A node has half as many slots again as its load needs, within these bounds. With more load, tasks wait.
_MIN_SLOTS, _MAX_SLOTS = 4, 64
#: Seconds between the start of the new node and the first look.
_READY: Final = 1.0


@contextlib.contextmanager
def scripted(nodes: Any) -> Iterator[None]:
    """Take the time from ``nodes.now`` and ``nodes.sleep``, and the replies from ``nodes.ask``."""
    clock = SimpleNamespace(monotonic=lambda: nodes.now, sleep=nodes.sleep)
    with (
        mock.patch.multiple(canary, time=clock, _ask=nodes.ask, _reports=lambda _: nodes.reports),
        mock.patch.object(task_counters, "time", clock),
    ):
        yield


class Call(NamedTuple):
    """The circumstances of one run. ``at`` is in seconds since the start of the new node."""

    at: float
    is_new: bool
    is_first: bool
    """Whether it is the first run of its pool process."""
    sender: str
    usual: float
    """The median run time."""
    fault: float
    """When the simulation's fault begins, if it has one: between -10 and 60."""
    rng: random.Random

    def normal(self, spread: float = 0.5) -> tuple[float, str]:
        """Return the seconds and outcome of a run of a good release. 2% fail, at any point of the run."""
        seconds = self.usual * self.rng.lognormvariate(0, spread)
        if self.rng.random() < 0.02:
            return self.rng.choice((self.at_once, seconds)), "failed"
        return seconds, "succeeded"

    @property
    def at_once(self) -> float:
        return min(0.05, self.usual)

    def slower(self, factor: float, plus: float = 0) -> tuple[float, str]:
        seconds, outcome = self.normal()
        return seconds * factor + plus, outcome

    def within(self, seconds: float) -> bool:
        return self.fault <= self.at < self.fault + seconds


Behaviour = Callable[[Call], tuple[float, str]]

GOOD: Final[dict[str, Behaviour]] = {
    "The same": Call.normal,
    "Run times vary a thousandfold": lambda call: call.normal(spread=1.75),
    "1.5 times slower": lambda call: call.slower(1.5 if call.is_new else 1),
    "Each process needs 10 s to warm up": lambda call: call.slower(1, 10 * (call.is_new and call.is_first)),
    "An outage of 10 s fails all runs": lambda call: (
        (call.at_once, "failed") if call.within(10) else call.normal()
    ),
    "An outage of 40 s blocks all runs": lambda call: call.slower(
        1, (call.fault + 40 - call.at) * call.within(40)
    ),
    "Both sides become 10 times slower": lambda call: call.slower(10 if call.within(math.inf) else 1),
}
BAD: Final[dict[str, Behaviour]] = {
    "Fails at once": lambda call: (call.at_once, "failed") if call.is_new else call.normal(),
    "Fails at its end": lambda call: (call.normal()[0], "failed") if call.is_new else call.normal(),
    "A fifth fail at once": lambda call: (
        (call.at_once, "failed") if call.is_new and call.rng.random() < 0.2 else call.normal()
    ),
    "Hangs": lambda call: (math.inf, "") if call.is_new else call.normal(),
    "10 times slower": lambda call: call.slower(10 if call.is_new else 1),
    "Sends bad arguments": lambda call: (call.at_once, "failed") if call.sender == "new" else call.normal(),
}


@dataclass
class _Node:
    counted: task_counters.Counters = field(default_factory=task_counters.Counters)
    #: The start time of each running task, by its number.
    running: dict[int, float] = field(default_factory=dict)
    starts: int = 0


class Host:
    """An old and a new node on one queue, which gets ``rate`` tasks per second that take ``usual`` seconds.

    Once the new node has started, its release sends half of the messages.
    """

    def __init__(self, behaviour: Behaviour, usual: float, rate: float, rng: random.Random) -> None:
        self._behaviour, self._usual, self._rng = behaviour, usual, rng
        self._slots = min(max(math.ceil(1.5 * rate * usual), _MIN_SLOTS), _MAX_SLOTS)
        self._rate, self._is_overloaded = rate, rate * usual > self._slots
        self._fault = rng.uniform(-10, 60)
        self._nodes = {PAIR.old: _Node()}
        #: The end time, number, node, outcome and sender of each running task.
        self._ends: list[tuple[float, int, str, str, str]] = []
        self._waiting: deque[str] = deque()
        self._number = 0
        self.reports: dict[str, counters.Report] = {}
        # Long enough for a full history.
        self.now = self._arrival = -2 * usual - 1.2 * counters.LATEST_RUNS / min(rate, self._slots / usual)

    def release(self, settings: Canary) -> canary.Watch:
        """Start the new node, and return the watch once it has ended."""
        watch = canary.Watch(settings, RELEASES, lambda _: None)
        with scripted(self):
            self._run_until(0)
            self._nodes[PAIR.new] = _Node()
            self._run_until(_READY)
            watch(APP, [PAIR], lambda: False)
        return watch

    def sleep(self, _: float) -> None:
        self._run_until(round(self.now + canary.INTERVAL))

    def _run_until(self, until: float) -> None:
        while True:
            self._deliver()
            arrival = math.inf if self._is_overloaded else self._arrival
            end = self._ends[0][0] if self._ends else math.inf
            self.now = min(arrival, end, until)
            if self.now == until:
                return
            if self.now == arrival:
                self._waiting.append(self._sender())
                self._arrival += self._rng.expovariate(self._rate)
                continue
            _, number, name, outcome, sender = heapq.heappop(self._ends)
            node = self._nodes[name]
            seconds = self.now - node.running.pop(number)
            if outcome == "succeeded":
                node.counted.succeeded(TASK, seconds)
            else:
                node.counted.went_wrong(TASK, outcome)
            node.counted.sent_by(sender, TASK, outcome)

    def _sender(self) -> str:
        is_behind_backlog = self._is_overloaded or self.now < 0
        return "old" if is_behind_backlog or self._rng.random() < 0.5 else "new"

    def _deliver(self) -> None:
        """Start the waiting tasks on the nodes with a free slot, in turn."""
        while self._waiting or self._is_overloaded:
            name = next((name for name, node in self._nodes.items() if len(node.running) < self._slots), None)
            if name is None:
                return
            node = self._nodes[name] = self._nodes.pop(name)  # its turn comes last
            sender = self._waiting.popleft() if self._waiting else self._sender()
            is_first = node.starts < self._slots
            call = Call(self.now, name == PAIR.new, is_first, sender, self._usual, self._fault, self._rng)
            seconds, outcome = self._behaviour(call)
            self._number, node.starts = self._number + 1, node.starts + 1
            node.running[self._number] = self.now
            node.counted.started(TASK, None, redelivered=False)
            node.counted.sent_by(sender, TASK, "started")
            heapq.heappush(self._ends, (self.now + seconds, self._number, name, outcome, sender))

    def ask(self, _app: Any, _connection: Any, _command: str, nodes: list[str], **_: Any) -> Replies:
        return {name: self._reply(self._nodes[name]) for name in nodes}

    def _reply(self, node: _Node) -> Outcomes:
        running = {TASK: [self.now - start for start in node.running.values()]}
        return {
            **node.counted.outcomes("", with_latest=True),
            "pid": 1,
            "processes": self._slots,
            "running": running,
        }
