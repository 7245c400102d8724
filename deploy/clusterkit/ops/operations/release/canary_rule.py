"""Decide whether a new release runs a task worse than the old one. No effects; `canary` has those.

There are three tests:

**Side by side.** New and old worker nodes consume the same queues at the same time, and the broker does not
know which tasks will fail. If the release is no worse, the bad runs of a short interval are therefore spread
over both sides by chance, whatever the failure rate is in that interval: their number on the new side is
hypergeometric, as in Fisher's exact test. Each interval yields a likelihood ratio of "worse" against that
distribution. The product of these ratios is a test martingale, so by Ville's inequality it *ever* reaches 1/a
with a probability of at most a, however often it is checked (Ramdas, Grünwald, Vovk and Shafer,
"Game-theoretic statistics and safe anytime-valid inference", Statistical Science 38, 2023).

**Against the history.** A node that fails at once takes all messages from an old node that is busy. While a
task has no good run on the new side and no bad run on the old side, Fisher's exact test compares the new side
with the old node's latest runs.

**Stuck runs** have no outcome to count. `Timing` compares their ages with the old node's run times.

A fixed limit of errors cannot judge a release: many tasks always fail sometimes, and an outage affects every
release. A comparison with only the past, or with other hosts, would blame the release for an outage or a
host's fault. These rules follow:

- One second can multiply the evidence by at most 20, because an outage never reaches both nodes at once.
- Rates count started runs, because the first runs to finish are those that fail early.
- Too little evidence lets the release proceed, or a quiet cluster could never get a fix.

The limit of 1 % false alarms is proven only side by side. `test_canary_simulation.py` measures the rest.
"""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from statistics import median
from typing import Final, NamedTuple
lazy from collections.abc import Iterator, Sequence

from clusterkit.runtime.contract.counters import BAD_OUTCOMES, LATEST_RUNS
lazy from clusterkit.ops.inventory.model.canary import Canary

#: The probability of stopping a release that is no worse than the old one, from which the thresholds follow.
FALSE_ALARM: Final = 0.01
#: The outcomes of `Timing`: a success that took too long, and a run that takes much of the whole comparison.
SLOW: Final = "slow"
STUCK: Final = "stuck"
#: A message that a node has deferred for another release. It does not count as `started` here.
INCOMPATIBLE: Final = "incompatible"
#: The outcomes that a `Trial` compares. If several are worse, the first is reported.
OUTCOMES: Final = (*BAD_OUTCOMES, INCOMPATIBLE, SLOW)
#: In place of a node's name in a `Key`: the sides are those that sent the messages, wherever they ran.
BY_SENDER: Final = ""

#: The alternatives, as factors by which the new release multiplies the odds of a bad run.
_ODDS: Final = (4.0, 16.0, 256.0)
#: The highest likelihood ratio of one look. An outage never starts at the same instant on both sides, and
#: with thousands of tasks per second, that one look would otherwise stop the release.
_MAX_RATIO: Final = 20.0
#: A regression may begin at any look. Half of the prior probability is on the first this many.
_EARLY_LOOKS: Final = 10
#: The test against the history needs this many bad runs, and as many looks: an outage may spread slowly.
_MIN_BAD: Final = 3
#: Nodes get their messages in turn, but senders do not take turns: an outage may hit several of one first.
_MIN_BAD_CALLS: Final = 10
#: This many failures, in this share of a task's runs, stop a release however short the history is.
_MANY_FAILURES, _NEARLY_ALL = 20, 0.9
#: A task is in doubt if its runs are this unlikely for a release that is no worse.
_DOUBT: Final = 0.05
#: Seconds by which a busy host may delay any run.
_JITTER: Final = 0.05
#: An old node's run counts as stuck at this fraction of the time: an outage may have reached it later.
_NEARLY_STUCK: Final = 0.75
#: The least factor between the sides' shares of bad runs, however many runs there are. It is higher where the
#: old side includes earlier runs, of which only some fell into an outage.
_WORSE, _WORSE_THAN_BEFORE = 1.25, 5

#: The number of runs that were `started`, `succeeded` or `timed`, and that had each of the `OUTCOMES`.
Runs = Counter[str]
#: The worker node's name in the inventory or `BY_SENDER`, and the task's name.
type Key = tuple[str, str]
#: The runs of the new release, and those of the old one.
type Look = dict[Key, tuple[Runs, Runs]]


class Sample(NamedTuple):
    """How many of the ``runs`` of a task had one kind of bad outcome."""

    bad: int = 0
    runs: int = 0

    def exceeds(self, other: Sample, factor: float) -> bool:
        """Return whether the share of bad runs is at least ``factor`` times that of ``other``."""
        return self.bad * other.runs >= factor * other.bad * self.runs

    def __str__(self) -> str:
        return f"{self.bad} of {self.runs} runs ({self.bad / max(self.runs, 1):.0%})"


@dataclass(frozen=True)
class Evidence:
    """The evidence that the new release has more of one kind of bad ``outcome`` in one ``task``."""

    task: str
    outcome: str
    by_sender: bool = False
    new: Sample = field(default_factory=Sample)
    old: Sample = field(default_factory=Sample)
    looks: int = 0
    """The number of looks with both good and bad runs. Other looks cannot tell the releases apart."""
    ratios: tuple[float, ...] = (0.0,) * len(_ODDS)
    """For each of `_ODDS`, the likelihood ratios of all starts of the regression, weighted by their prior."""

    @property
    def score(self) -> float:
        """The e-value: if the release is no worse, it ever reaches x with a probability of at most 1/x."""
        # Enough runs would reveal any small slowdown, because it moves a few runs over the limit.
        is_minor = self.outcome == SLOW and 2 * self.new.bad <= self.new.runs
        return 0.0 if is_minor else sum(self.ratios) / len(self.ratios)


class Trial:
    """Counts the outcomes of a release with ``names`` task names, side by side and against the history."""

    def __init__(self, names: int) -> None:
        # Bonferroni's correction. Each outcome is tested by the side that ran it, and by its sender.
        self._threshold = max(names, 1) * 2 * len(OUTCOMES) / FALSE_ALARM
        #: All runs of the new nodes, and those of the old nodes during the comparison.
        self.totals: Look = defaultdict(lambda: (Runs(), Runs()))
        #: The old nodes' runs before the comparison.
        self.history: dict[Key, Runs] = defaultdict(Runs)
        #: The reason to stop the release, once there is one.
        self.regression: Evidence | None = None
        #: The tasks for which more runs are useful, and those of them that should not pass as they are.
        self.suspects: set[str] = set()
        self.doubts: set[str] = set()
        self._evidence: dict[tuple[str, str, bool], Evidence] = {}
        #: Runs that wait for the other side to run the same task, by whether they are compared as `SLOW`.
        self._unmatched: dict[tuple[Key, bool], tuple[Runs, Runs]] = {}
        #: The number of looks for which only the new side has had an outcome.
        self._one_sided: Counter[tuple[Key, str]] = Counter()

    def add(self, look: Look) -> None:
        """Add ``look``, which has the runs of both releases in the same interval."""
        tables: dict[tuple[str, str, bool], list[tuple[Sample, Sample]]] = defaultdict(list)
        for key, sides in look.items():
            for total, runs in zip(self.totals[key], sides, strict=True):
                total.update(runs)
            for outcome, new, old in self._matched(key, *sides):
                tables[key[1], outcome, key[0] == BY_SENDER].append((new, old))
        for subject, table in tables.items():
            self._evidence[subject] = _weigh(self._evidence.get(subject) or Evidence(*subject), table)

        beside = [evidence for evidence in self._evidence.values() if evidence.score > _prior(evidence.looks)]
        found = [
            evidence
            for evidence in beside
            if evidence.score >= self._threshold and evidence.new.exceeds(evidence.old, _WORSE)
        ]
        self.doubts = {
            evidence.task for evidence in beside if evidence.score * _DOUBT > _prior(evidence.looks)
        }
        self.suspects = {evidence.task for evidence in beside}
        for verdict, chance, looks in self._against_history():
            if (
                verdict.outcome == "failed" and not verdict.old.bad
            ):  # or other tasks' runs would end the comparison
                self.suspects.add(verdict.task)
            if chance <= _DOUBT or (
                verdict.outcome == "failed" and verdict.new.bad >= _MIN_BAD and not verdict.old.bad
            ):
                self.doubts.add(verdict.task)
            is_enough = looks >= _MIN_BAD and verdict.new.bad >= (
                _MIN_BAD_CALLS if verdict.by_sender else _MIN_BAD
            )
            if (
                is_enough
                and chance * self._threshold <= 1
                and verdict.new.exceeds(verdict.old, _WORSE_THAN_BEFORE)
            ):
                found.append(verdict)
        self.suspects |= self.doubts
        self.regression = min(
            found,
            key=lambda verdict: (OUTCOMES.index(verdict.outcome), verdict.by_sender, -verdict.new.bad),
            default=None,
        )

    def _matched(self, key: Key, new: Runs, old: Runs) -> Iterator[tuple[str, Sample, Sample]]:
        for outcomes in (OUTCOMES[:-1], (SLOW,)):
            place = key, SLOW in outcomes
            earlier = self._unmatched.pop(place, None)
            ours, theirs = (earlier[0] + new, earlier[1] + old) if earlier else (new, old)
            samples = [(outcome, _sample(ours, outcome), _sample(theirs, outcome)) for outcome in outcomes]
            if any(a.runs for _, a, _ in samples) and any(b.runs for _, _, b in samples):
                yield from samples
            else:
                self._unmatched[place] = ours, theirs

    def _against_history(self) -> Iterator[tuple[Evidence, float, int]]:
        """Yield the outcomes that only the new side has, with their p-value and their number of looks."""
        for key, (new, old) in self.totals.items():
            for outcome in OUTCOMES:
                good = new["timed"] - new[SLOW] if outcome == SLOW else new["succeeded"]
                if not new[outcome] or good or old[outcome]:
                    continue
                self._one_sided[key, outcome] += 1
                ours, theirs = _sample(new, outcome), _sample(old + self.history[key], outcome)
                is_broken = outcome == "failed" and ours.bad >= max(_MANY_FAILURES, _NEARLY_ALL * ours.runs)
                chance = 0.0 if is_broken and not theirs.bad else _fisher(ours, theirs)
                evidence = Evidence(key[1], outcome, key[0] == BY_SENDER, ours, theirs)
                yield evidence, chance, self._one_sided[key, outcome]


class Timing:
    """The run times of one ``task`` on a new node and its old node, whose latest are in ``history``.

    All times are in seconds.
    """

    def __init__(self, task: str, settings: Canary, history: Sequence[float]) -> None:
        self.task, self._settings, self._history = task, settings, list(history)
        self._new: list[float] = []
        self._old: list[float] = []
        #: The ages of the runs that have not finished, on the new and the old node.
        self.running: tuple[Sequence[float], Sequence[float]] = (), ()
        #: The time after which a run is `SLOW`.
        self.limit = self._limit()

    def _limit(self) -> float:
        usual = (self._history + self._old[:LATEST_RUNS])[:LATEST_RUNS]
        return self._settings.slowdown * median(usual) + _JITTER if usual else math.inf

    @property
    def stuck_after(self) -> float:
        """The time after which a run is `STUCK`. It leaves a process time to load what it needs."""
        return max(self.limit, self._settings.seconds / 2)

    def timed(self, times: Sequence[float]) -> Runs:
        """Count the successful runs that took these ``times``."""
        if math.isinf(self.limit):
            return Runs()
        return +Runs({"timed": len(times), SLOW: sum(moment > self.limit for moment in times)})

    def add(self, new: Sequence[float], old: Sequence[float]) -> None:
        """Add the times of the latest successes on both sides."""
        self._new += new
        self._old += old
        self.limit = self._limit()

    @property
    def is_pending(self) -> bool:
        """Whether a new run is worth waiting for: it is the first and should end soon, or it is overdue."""
        is_first = bool(self.running[0]) and not self._new
        return (is_first and self.limit < self._settings.seconds) or self.is_overdue

    @property
    def is_overdue(self) -> bool:
        """Whether a new run is already slow, even compared with the old node's longest."""
        age = max(self.running[0], default=0)
        return age > self.limit and age > self._settings.slowdown * max(self._history + self._watched)

    @property
    def _watched(self) -> list[float]:
        return [*self._old, *self.running[1]]

    def stuck(self, tests: int) -> Evidence | None:
        """Return the evidence that the new node's runs get stuck, if it is enough among ``tests`` tasks."""
        long, new = self.stuck_after, [*self._new, *self.running[0]]
        if max(new, default=0) <= long:
            return None
        old = self._watched
        if max(old, default=0) <= _NEARLY_STUCK * long:  # otherwise the history may predate an outage
            old += self._history
        ours = Sample(sum(duration > long for duration in new), len(new))
        theirs = Sample(sum(duration > _NEARLY_STUCK * long for duration in old), len(old))
        is_enough = (
            ours.exceeds(theirs, _WORSE_THAN_BEFORE) and _fisher(ours, theirs) * 2 * tests <= FALSE_ALARM
        )
        return Evidence(self.task, STUCK, new=ours, old=theirs) if is_enough else None


def _sample(runs: Runs, outcome: str) -> Sample:
    # Starts, not ends: the first runs of a slow task that end on a new node are those that fail early. A run
    # that has not ended thus never counts against a release. It does not count towards passing either.
    bad = runs.get(outcome, 0)
    of = runs.get("timed" if outcome == SLOW else "started", 0)
    return Sample(bad, of + bad if outcome == INCOMPATIBLE else max(of, bad))


def _weigh(before: Evidence, tables: Sequence[tuple[Sample, Sample]]) -> Evidence:
    """Return the evidence after one look, which has a (new, old) pair for each worker node name."""
    new, old = (
        Sample(*map(sum, zip(*side, strict=True)))
        for side in zip((before.new, before.old), *tables, strict=True)
    )
    mixed = [(a, b) for a, b in tables if a.runs and b.runs and 0 < a.bad + b.bad < a.runs + b.runs]
    if not mixed:
        return replace(before, new=new, old=old)
    begins_now = _prior(before.looks + 1) - _prior(before.looks)
    ratios = tuple(
        (ratio + begins_now)
        * math.exp(min(sum(_log_ratio(*pair, odds) for pair in mixed), math.log(_MAX_RATIO)))
        for ratio, odds in zip(before.ratios, _ODDS, strict=True)
    )
    return replace(before, new=new, old=old, looks=before.looks + 1, ratios=ratios)


def _prior(looks: int) -> float:
    """Return the prior probability that a regression begins within the first ``looks`` looks."""
    return looks / (looks + _EARLY_LOOKS)


def _fisher(new: Sample, old: Sample) -> float:
    """Return the one-sided p-value of Fisher's exact test: the chance of so many bad runs on the new side."""
    bad = new.bad + old.bad
    every = _log_choose(new.runs + old.runs, bad)
    return sum(
        math.exp(_log_choose(new.runs, on_new) + _log_choose(old.runs, bad - on_new) - every)
        for on_new in range(new.bad, min(bad, new.runs) + 1)
    )


def _log_ratio(new: Sample, old: Sample, odds: float) -> float:
    """Return the log likelihood ratio of Fisher's noncentral hypergeometric distribution to the central."""
    bad = new.bad + old.bad
    terms = [
        _log_choose(new.runs, on_new) + _log_choose(old.runs, bad - on_new) + on_new * math.log(odds)
        for on_new in range(max(bad - old.runs, 0), min(bad, new.runs) + 1)
    ]
    largest = max(terms)
    total = largest + math.log(sum(math.exp(term - largest) for term in terms))
    return new.bad * math.log(odds) + _log_choose(new.runs + old.runs, bad) - total


def _log_choose(total: int, chosen: int) -> float:
    return math.lgamma(total + 1) - math.lgamma(chosen + 1) - math.lgamma(total - chosen + 1)
