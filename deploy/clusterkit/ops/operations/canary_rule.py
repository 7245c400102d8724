"""Decide whether a new release runs a task worse than the old one. Pure functions; `canary` has the effects.

New and old worker nodes consume the same queues at the same time, and the broker does not know which tasks
will fail. If the release is no worse, the bad runs of a short interval are therefore spread over both sides
by chance, whatever the failure rate is in that interval: their number on the new side is hypergeometric, as
in Fisher's exact test.

Each interval yields a likelihood ratio of "worse" against that distribution. The product of these ratios is
a test martingale, so by Ville's inequality it *ever* reaches 1/a with a probability of at most a, however
often it is checked (Ramdas, Grünwald, Vovk and Shafer, "Game-theoretic statistics and safe anytime-valid
inference", Statistical Science 38, 2023). Bonferroni's correction covers the many task names. See
docs/decisions/0031-canary.md.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from clusterkit.runtime.contract.counters import BAD_OUTCOMES, MAX_NAMES

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

#: The highest probability of stopping a release that is no worse than the old one.
FALSE_ALARM: Final = 0.01
#: The alternatives, as factors by which the new release multiplies the odds of a bad run.
_ODDS: Final = (4.0, 16.0, 256.0)
#: The highest likelihood ratio of one look. An outage never starts at the same instant on both sides, and
#: with thousands of tasks per second, that one look would otherwise stop the release.
_MAX_RATIO: Final = 20.0
#: A regression may begin at any look. Half of the prior probability is on the first this many.
_EARLY_LOOKS: Final = 10

#: The number of runs that were `started`, and that had each of the `BAD_OUTCOMES`.
Runs = Counter[str]
#: (worker node's name in the inventory, task name) -> the runs of the new release, and those of the old one.
Look = dict[tuple[str, str], tuple[Runs, Runs]]


class Sample(NamedTuple):
    """How many of the ``runs`` of a task had one kind of bad outcome."""

    bad: int = 0
    runs: int = 0

    def __str__(self) -> str:
        return f"{self.bad} of {self.runs} runs ({self.bad / max(self.runs, 1):.0%})"


@dataclass(frozen=True)
class Evidence:
    """The evidence that the new release has more of one kind of bad ``outcome`` in one ``task``."""

    task: str
    outcome: str
    new: Sample = field(default_factory=Sample)
    old: Sample = field(default_factory=Sample)
    looks: int = 0
    """The number of looks with both good and bad runs. Other looks cannot tell the releases apart."""
    ratios: tuple[float, ...] = (0.0,) * len(_ODDS)
    """For each of `_ODDS`, the likelihood ratios of all starts of the regression, weighted by their prior."""

    @property
    def score(self) -> float:
        """The e-value: if the release is no worse, it ever reaches x with a probability of at most 1/x."""
        return sum(self.ratios) / len(self.ratios)


@dataclass(frozen=True)
class Trial:
    """Everything that is known about a release with ``names`` task names. `after` adds a look."""

    names: int
    evidence: Mapping[tuple[str, str], Evidence] = field(default_factory=dict)
    unmatched: Look = field(default_factory=dict)
    """Runs that wait for the other side to run the same task."""

    @property
    def regression(self) -> Evidence | None:
        """The strongest evidence that is enough to stop the release, or None."""
        tests = min(max(self.names, 1), MAX_NAMES + 1) * len(BAD_OUTCOMES)
        strongest = max(self.evidence.values(), key=lambda one: one.score, default=None)
        return strongest if strongest and strongest.score >= tests / FALSE_ALARM else None

    @property
    def is_suspect(self) -> bool:
        """Whether the runs of some task fit a regression better than chance, so that more runs are useful."""
        return any(one.score > _prior(one.looks) for one in self.evidence.values())

    @property
    def compared(self) -> dict[str, int]:
        """Task name -> the number of the new release's runs that were compared with the old release."""
        return {one.task: one.new.runs for one in self.evidence.values() if one.outcome == BAD_OUTCOMES[0]}

    def after(self, look: Look) -> Trial:
        """Return the trial after ``look``, which has the runs of both releases in the same interval."""
        unmatched = dict(self.unmatched)
        tables: dict[tuple[str, str], list[tuple[Sample, Sample]]] = defaultdict(list)
        for (node, task), (new_runs, old_runs) in look.items():
            earlier_new, earlier_old = unmatched.pop((node, task), (Runs(), Runs()))
            new, old = earlier_new + new_runs, earlier_old + old_runs
            if new and old:
                for outcome in BAD_OUTCOMES:
                    tables[task, outcome].append((_sample(new, outcome), _sample(old, outcome)))
            elif new or old:
                unmatched[node, task] = new, old
        weighed = {key: _weigh(self.evidence.get(key) or Evidence(*key), one) for key, one in tables.items()}
        return Trial(self.names, {**self.evidence, **weighed}, unmatched)


def _sample(runs: Runs, outcome: str) -> Sample:
    # Starts, not ends: the first runs of a slow task that end on a new node are those that fail early.
    return Sample(runs[outcome], max(runs["started"], runs[outcome]))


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
        * math.exp(min(sum(_log_ratio(*one, odds) for one in mixed), math.log(_MAX_RATIO)))
        for ratio, odds in zip(before.ratios, _ODDS, strict=True)
    )
    return replace(before, new=new, old=old, looks=before.looks + 1, ratios=ratios)


def _prior(looks: int) -> float:
    """Return the prior probability that a regression begins within the first ``looks`` looks."""
    return looks / (looks + _EARLY_LOOKS)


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
