"""Summarize the measurements of a comparison in sentences."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from clusterkit.extras.compare.measurements import MEGABYTE

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from clusterkit.extras.compare.measurements import Compared, Comparison, Measurement

#: A variant with this fraction of the best rate counts as fastest too.
_CLOSE: Final = 0.9
#: A speedup up to this factor counts as no gain.
_NO_FASTER: Final = 1.25
#: A call that uses at least this fraction of a core is CPU-bound.
_BUSY: Final = 0.75
#: A call that uses at most this fraction of a core is I/O-bound.
_WAITS: Final = 0.5


def sentences(comparison: Comparison) -> Iterator[str]:
    """Yield a summary paragraph for each workload on which at least two systems returned correct results."""
    compared = [work for work in comparison.works if len(work.sound) > 1]
    disturbed = [work for work in compared if not work.quiet]
    if disturbed:
        most = max(work.disturbed for work in disturbed)
        names = " and ".join(work.work for work in disturbed)
        yield (
            f"The machine was busy: the plain loop waited up to {most:.0%} of its time for a core."
            f" The rates of {names} are unreliable; CPU time and memory are still valid."
        )
    for work in compared:
        rates = _rates(work, comparison.cores) if work.quiet else ()
        yield " ".join([f"{work.work}: {_bound(work)}.", *rates, *_overhead(work)])


def _rates(compared: Compared, cores: int) -> Iterator[str]:
    ran = compared.sound
    fast = [result for result in ran if result.rate >= _CLOSE * ran[0].rate]
    best = f"{_listed(fast)} {'are' if len(fast) > 1 else 'is'} fastest"
    yield f"{best}, {compared.times(fast[0]):.1f} times the plain loop{_cores(fast[0], cores)}."
    slow = [
        result
        for result in ran
        if result not in fast and result is not compared.plain and compared.times(result) <= _NO_FASTER
    ]
    if slow:
        lowest, highest = f"{compared.times(slow[-1]):.1f}", f"{compared.times(slow[0]):.1f}"
        span = lowest if lowest == highest else f"{lowest} to {highest}"
        yield f"{_listed(slow)} {'gain' if len(slow) > 1 else 'gains'} little or nothing ({span} times)."
    small = min(fast, key=lambda result: result.memory)
    large = max(ran, key=lambda result: result.memory)
    if small is not large:
        yield (
            f"{'Of the fastest, ' if len(fast) > 1 else ''}{small.title} takes"
            f" {small.memory / MEGABYTE:.0f} MB, {large.title} {large.memory / MEGABYTE:.0f} MB."
        )


def _bound(compared: Compared) -> str:
    plain = compared.plain
    used = plain.processor * plain.calls
    share = used / max(plain.seconds - plain.queued, used)
    milliseconds = 1000 * (plain.seconds - plain.queued) / plain.calls
    if share <= _WAITS:
        bound = "is I/O-bound"
    elif share >= _BUSY:
        bound = "is CPU-bound"
    else:
        bound = "both waits and computes"
    return f"a call takes {milliseconds:.1f} ms, {share:.0%} of it CPU time, so it {bound}"


def _cores(fastest: Measurement, cores: int) -> str:
    busy = fastest.cores
    return f", and {fastest.title} keeps {busy:.1f} of {cores} cores busy" if busy >= _BUSY else ""


def _overhead(compared: Compared) -> Iterator[str]:
    celery = [result for result in compared.sound if result.celery]
    if celery and celery[0].kind != "one at a time":
        best = celery[0]
        more = 1000 * (best.processor - compared.plain.processor)
        yield (
            f"{best.title} uses {more:.1f} ms more CPU per call than the plain loop, plus"
            f" {1000 * best.servers:.1f} ms in the broker and the result store."
        )


def _listed(measurements: Iterable[Measurement]) -> str:
    titles = [result.title for result in measurements]
    return f"{', '.join(titles[:-1])} and {titles[-1]}" if len(titles) > 1 else titles[0]
