"""Turn the worker nodes' replies into the runs that `canary_rule` compares, and describe the result."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import product
from typing import Final
lazy from collections.abc import Collection, Iterable, Mapping, Sequence

from clusterkit.ops.operations.release.canary_rule import (
    BY_SENDER,
    INCOMPATIBLE,
    SLOW,
    STUCK,
    Evidence,
    Look,
    Runs,
    Timing,
    Trial,
)
from clusterkit.runtime.contract.counters import BAD_OUTCOMES, LATEST_RUNS, OTHER
from clusterkit.runtime.contract.node_name import logical
from clusterkit.runtime.contract.replies import Outcomes
lazy from clusterkit.ops.inventory.model.canary import Canary
lazy from clusterkit.ops.remote.handover import Pair
lazy from clusterkit.ops.state.records.release_entry import ReleaseEntry

#: With fewer successes, the rule misses many releases that fail in a fifth of their runs.
_FEW_RUNS: Final = 100
#: The new node should have had a task that its old node has started this often meanwhile.
_USUAL_RUNS: Final = 5
#: The new release should have sent a task that the old release's tasks have sent this often meanwhile.
_USUAL_CALLS: Final = 30
#: A task is in doubt after this many failures on the new release, if the old one is not known to have any.
_NEW_FAILURES: Final = 2
#: The successes that clear a task for which a release was stopped. With a defect in a fifth of its runs,
#: `_NEW_FAILURES` come first in 94% of the releases.
_CLEARING_RUNS: Final = 20
_MAX_LISTED: Final = 20
_VERBS: Final = frozendict(
    {
        "failed": "failed",
        "retried": "was retried",
        "requeued": "crashed or was requeued",
        "rejected": "was dead-lettered",
        INCOMPATIBLE: "was unknown or did not take its arguments",
        SLOW: "took longer than {:.3g} s",
        STUCK: "did not finish within {:.0f} s",
    }
)

#: Celery node name -> its reply to `OUTCOMES_COMMAND`.
type Replies = dict[str, Outcomes]


@dataclass(frozen=True)
class Releases:
    """The ids of the ``new`` and the ``old`` release, and the names of the new release's own ``tasks``.

    ``may_break_calls`` says that the operator has accepted missing tasks and changed parameters.
    ``stops`` are the stopped releases whose defects the new one must be seen not to have. With
    ``allow_stopped``, it goes on without that evidence, but does not pass.
    """

    new: str
    old: str
    tasks: Collection[str]
    may_break_calls: bool = False
    stops: Sequence[ReleaseEntry] = ()
    allow_stopped: bool = False


@dataclass
class _Sides:
    """What is known about a new node and its old node."""

    new: Outcomes
    old: Outcomes
    timings: dict[str, Timing] = field(default_factory=dict)
    #: The tasks that had a bad run on the old node.
    flawed: set[str] = field(default_factory=set)


class Comparison:
    """Everything that was seen of two ``releases``. `add` takes the replies of one moment."""

    def __init__(self, settings: Canary, releases: Releases) -> None:
        self._settings, self._releases = settings, releases
        self._trial = Trial(len(releases.tasks))
        self._pairs: dict[Pair, _Sides] = {}
        self._replies: Replies = {}
        #: The failures and dead letters by task, on the new release and on all others.
        self._failures = Counter[str](), Counter[str]()
        #: The tasks that the old release's tasks are known to send.
        self._sent_by_old: set[str] = set()
        #: The messages that the new release has deferred, by task.
        self._incompatible = Counter[str]()
        #: The tasks with a run that was overdue when the comparison of its host ended.
        self._unfinished: set[str] = set()
        #: The latest `Timing` of each task, for the message.
        self._timings: dict[str, Timing] = {}
        #: The queues of the new nodes that were paused, so that their tasks could not be seen.
        self.paused: set[str] = set()
        self.regression: Evidence | None = None

    def add(
        self, replies: Replies, beside: Sequence[Pair], passed: Sequence[Pair], new: Collection[str]
    ) -> None:
        """Add ``replies``. The old nodes of ``beside`` still serve, and ``new`` names all new nodes."""
        look: Look = defaultdict(lambda: (Runs(), Runs()))
        complete = [pair for pair in beside if pair.new in replies and pair.old in replies]
        for pair in complete:
            self._add_pair(look, pair, replies[pair.new], replies[pair.old])
        for pair in passed:
            if pair in self._pairs and pair.new in replies:
                self._add_passed(
                    look, pair, replies[pair.new], is_compared=name_of(pair) in map(name_of, complete)
                )
        for reply, old in product(replies.values(), (self._releases.old, "")):
            self._sent_by_old.update(reply["senders"].get(old, ()))
        for node, reply in replies.items():
            self._add_node(look, node, reply, is_new=node in new)
        self._trial.add(look)
        timings = self._timings_of(complete)
        stuck = (found for timing in timings if (found := timing.stuck(len(timings))))
        self.regression = self._trial.regression or next(stuck, None)

    def _add_pair(self, look: Look, pair: Pair, new: Outcomes, old: Outcomes) -> None:
        name, trial = name_of(pair), self._trial
        is_first = pair not in self._pairs
        sides = self._pairs.setdefault(pair, _Sides({}, old))
        for task in old["tasks"] if is_first else ():
            trial.history[name, task].update(_history(old, task))
        ours, theirs = self._new_runs(sides.new, new), _between(sides.old, old)
        for task in {*ours, *theirs, *sides.timings}:
            new_runs, old_runs = ours.get(task, Runs()), theirs.get(task, Runs())
            if any(old_runs[outcome] for outcome in BAD_OUTCOMES):
                sides.flawed.add(task)
            if task not in sides.timings:
                history = _times(sides.old, task, LATEST_RUNS)
                timing = sides.timings[task] = self._timings[task] = Timing(task, self._settings, history)
                trial.history[name, task].update(timing.timed(history))
            timing = sides.timings[task]
            times = _times(new, task, new_runs["succeeded"]), _times(old, task, old_runs["succeeded"])
            # The first run in each process may have to import, connect or load something.
            if sides.new.get("tasks", {}).get(task, {}).get("succeeded", 0) >= new.get("processes", 1):
                new_runs.update(timing.timed(times[0]))
            old_runs.update(timing.timed(times[1]))
            timing.add(*times)
            timing.running = new.get("running", {}).get(task, ()), old.get("running", {}).get(task, ())
            # The runs before the first look have no counterpart in the same interval.
            (trial.totals if is_first else look)[name, task][0].update(new_runs)
            look[name, task][1].update(old_runs)
        sides.new, sides.old = new, old

    def _add_passed(self, look: Look, pair: Pair, new: Outcomes, *, is_compared: bool) -> None:
        sides = self._pairs[pair]
        for task, runs in self._new_runs(sides.new, new).items() if is_compared else ():
            # Its baseline is now on other hosts, where a task that fails only on its host would succeed.
            if task in sides.timings and task not in sides.flawed:
                look[name_of(pair), task][0].update(runs)
        sides.new = new

    def _new_runs(self, before: Outcomes, after: Outcomes) -> dict[str, Runs]:
        counts = _between(before, after)
        for runs in counts.values() if self._releases.may_break_calls else ():
            del runs[INCOMPATIBLE]
        return counts

    def _add_node(self, look: Look, node: str, reply: Outcomes, *, is_new: bool) -> None:
        """Count a node's failures, and its runs by the release that sent them."""
        before, self._replies[node] = self._replies.get(node), reply
        for task, runs in _between(before or ({} if is_new else reply), reply).items():
            self._failures[not is_new][task] += runs["failed"] + runs["rejected"]
            self._incompatible[task] += runs[INCOMPATIBLE] if is_new else 0
        if not before or before["pid"] != reply["pid"]:
            for task in reply["tasks"]:
                self._trial.history[BY_SENDER, task].update(self._by_sender(reply, task)[1])
            return
        for task in _between(before, reply):
            now, earlier = self._by_sender(reply, task), self._by_sender(before, task)
            for side, runs in enumerate(look[BY_SENDER, task]):
                runs.update(now[side] - earlier[side])

    def _by_sender(self, reply: Outcomes, task: str) -> tuple[Runs, Runs]:
        """Return a node's runs of ``task`` that the new release has sent, and those to compare them with."""
        senders, olds = reply["senders"], (self._releases.old, "")
        new = Runs(senders.get(self._releases.new, {}).get(task, {}))
        # Calls from tasks may differ from those of producers, which are therefore only the second choice.
        if task in self._sent_by_old:
            return new, sum((Runs(senders.get(old, {}).get(task, {})) for old in olds), Runs())
        return new, Runs({**reply["tasks"].get(task, {}), INCOMPATIBLE: 0}) - new

    def successes(self, name: str = "") -> Counter[str]:
        """Return the new release's successes by task, on the worker nodes called ``name`` or on all."""
        counts = Counter[str]()
        for (node, task), (new, _) in self._trial.totals.items():
            if node != BY_SENDER and name in ("", node):
                counts[task] += new["succeeded"]
        return +counts

    def longest(self, pair: Pair) -> float | None:
        """Return the longest of the latest run times on the old node of ``pair``, in seconds, if known."""
        old = self._replies.get(pair.old, {})
        times = [moment for task in old.get("latest", ()) for moment in _times(old, task, LATEST_RUNS)]
        return max([*times, *(age for ages in old.get("running", {}).values() for age in ages)], default=None)

    def recent(self, pair: Pair) -> int | None:
        """Return the number of recent starts on both nodes of ``pair``; None until both have answered."""
        sides = self._pairs.get(pair)
        return sides.new["recent"] + sides.old["recent"] if sides else None

    def is_open(self, pairs: Iterable[Pair]) -> bool:
        """Return whether a task looks suspect, or has a run on a new node of ``pairs`` to wait for."""
        return bool(self._trial.suspects) or any(timing.is_pending for timing in self._timings_of(pairs))

    def close(self, pairs: Iterable[Pair]) -> None:
        """Note that the old nodes of ``pairs`` are about to stop."""
        self._unfinished |= {timing.task for timing in self._timings_of(pairs) if timing.is_overdue}

    def _timings_of(self, pairs: Iterable[Pair]) -> list[Timing]:
        return [
            timing for pair in pairs if pair in self._pairs for timing in self._pairs[pair].timings.values()
        ]

    def uncleared(self, stop: ReleaseEntry) -> str:
        """Return why the new release may still have the defect of ``stop``, or "" if it was seen not to."""
        task, needed, successes = stop.blamed, min(self._settings.tasks, _CLEARING_RUNS), self.successes()
        runs, kind = successes[task] if task else successes.total(), "runs on this release"
        if stop.as_sender:
            runs, kind = self._trial.totals[BY_SENDER, task][0]["succeeded"], "calls from this release"
        if runs < needed:
            return f"{stop.why_stopped}, and only {runs} of the required {needed} {kind} have succeeded"
        return f"{stop.why_stopped}, which is still in doubt" if task in self._doubts() else ""

    def has_run(self, task: str) -> bool:
        """Return whether a compared node has ever started ``task``."""
        replies = (reply for sides in self._pairs.values() for reply in (sides.new, sides.old))
        return any(reply["tasks"].get(task, {}).get("started") for reply in replies)

    def _doubts(self) -> set[str]:
        return self._trial.doubts | self._unfinished | self._newly_failing()

    def lacks(self) -> str:
        """Return why the evidence is not enough to pass the release, or "" if it is."""
        for reason in filter(None, map(self.uncleared, self._releases.stops)):
            return reason
        successes = self.successes()
        if successes.total() < min(self._settings.tasks, _FEW_RUNS):
            return (
                f"only {successes.total()} runs of the app's tasks succeeded on the new release, which is"
                " normal if the cluster is idle"
            )
        if self.paused:
            return f"no task ran from the paused queues {listed(self.paused)}"
        if doubts := self._doubts():
            return f"too few runs to rule out a regression in {listed(doubts)}"
        return self._unseen(successes)

    def _newly_failing(self) -> set[str]:
        """Return the tasks that have failed only on the new release, whatever their other runs did."""
        new, old = self._failures
        history = (item for item in self._trial.history.items() if item[0][0] != BY_SENDER)
        before = {task for (_, task), runs in history if runs["failed"] or runs["rejected"]}
        return {task for task, number in new.items() if number >= _NEW_FAILURES and not old[task]} - before

    def _unseen(self, successes: Counter[str]) -> str:
        trial = self._trial
        missing, unsent = set(), set()
        for (node, task), (new, old) in trial.totals.items():
            theirs = old + trial.history[node, task]
            if theirs["started"] and not theirs["succeeded"]:  # such as a task that always replaces itself
                continue
            if node != BY_SENDER:
                if (
                    task != OTHER
                    and task not in successes
                    and (new["started"] or old["started"] >= _USUAL_RUNS)
                ):
                    missing.add(task)
            elif task in self._sent_by_old and old["started"] >= _USUAL_CALLS and not new["succeeded"]:
                unsent.add(task)  # they may wait behind a backlog
        if missing:
            return f"no run of {listed(missing)} succeeded on the new release"
        return f"no call of {listed(unsent)} that the new release sent has succeeded" if unsent else ""

    def describe(self, found: Evidence) -> str:
        """Return what the new release does worse, with the rates of both sides."""
        verb = _VERBS[found.outcome]
        if timing := self._timings.get(found.task):
            verb = verb.format(timing.stuck_after if found.outcome == STUCK else timing.limit)
        new, old = "on the new release", "on the old release"
        if found.by_sender:
            new, old = "that the new release sent", "that others sent"
        return f"task {found.task} {verb} in {found.new} {new}, and in {found.old} {old}"

    def failures(self) -> str:
        """Return the numbers of failures and dead letters on both sides, by task; "" if there are none."""
        if not any(counts.total() for counts in (*self._failures, self._incompatible)):
            return ""
        new, old = map(_counted, self._failures)
        text = f"failures during the comparison: {new} on the new release, {old} on the old release"
        if +self._incompatible:
            text += f"; deferrals of calls that the new release cannot run: {_counted(self._incompatible)}"
        return text


def _counted(by_task: Counter[str]) -> str:
    details = listed(f"{task}: {number}" for task, number in by_task.items() if number)
    return f"{by_task.total()} ({details})" if details else "0"


def name_of(pair: Pair) -> str:
    """Return the inventory's name of the worker node."""
    return logical(pair.new).partition("@")[0]


def listed(names: Iterable[str]) -> str:
    """Return the first 20 of ``names`` in alphabetical order, and the number of the others."""
    ordered = sorted(names)
    return ", ".join(ordered[:_MAX_LISTED]) + (
        f" and {len(ordered) - _MAX_LISTED} more" if ordered[_MAX_LISTED:] else ""
    )


def _history(reply: Outcomes, task: str) -> Runs:
    """Count the latest runs of ``task``, or all its runs if the node does not list them."""
    latest, every = reply["latest"].get(task), Runs(reply["tasks"][task])
    if not latest or len(latest) < min(every["succeeded"], LATEST_RUNS):
        return every
    runs = Runs(run if isinstance(run, str) else "succeeded" for run in latest)
    return runs + Runs(started=len(latest))


def _times(reply: Outcomes, task: str, number: int) -> list[float]:
    """Return the run times of at most ``number`` of the latest successes of ``task``."""
    latest = reply["latest"].get(task, ()) if number else ()
    return [run for run in latest if not isinstance(run, str)][-number:]


def _between(before: Outcomes, after: Outcomes) -> dict[str, Runs]:
    """Return the runs by task name between two replies of a node."""
    earlier: Mapping[str, dict[str, int]] = before["tasks"] if before.get("pid") == after["pid"] else {}
    changed = ((task, counts) for task, counts in after["tasks"].items() if counts != earlier.get(task))
    runs = {task: Runs(counts) - Runs(earlier.get(task, {})) for task, counts in changed}
    return {task: counted for task, counted in runs.items() if counted}
