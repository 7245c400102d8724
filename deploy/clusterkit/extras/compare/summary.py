"""Draw conclusions from the measurements of a workload.

Two runs on one machine must not contradict each other. So a conclusion has to hold for every round, opposite
conclusions have a gap between their thresholds, and none is drawn on a busy machine.
"""

from typing import Final, Literal
lazy from collections.abc import Iterable, Iterator

lazy from clusterkit.extras.compare.measurements import Compared, Measurement

type Verdict = Literal["faster", "no gain", "unclear"]

#: With fewer rounds, their spread says too little.
MIN_ROUNDS: Final = 3
#: As multiples of the plain loop's rate: the most that counts as no gain, and the least that is faster.
NO_GAIN, FASTER = 1.2, 1.35
#: The largest share of CPU time in an I/O-bound call, and the smallest in a CPU-bound call.
_WAITS, _COMPUTES = 0.4, 0.75
_HEADINGS: Final[frozendict[Verdict, str]] = frozendict(
    {
        "faster": "Faster than the plain loop in every round",
        "no gain": "Little or no gain in any round",
        "unclear": "No conclusion, because the rounds disagree or the gain is small",
    }
)


def verdict(compared: Compared, result: Measurement) -> Verdict:
    """Return how the rate of `result` compares with the plain loop's, whichever rounds are paired."""
    lowest, highest = result.spread(compared.plain)
    if lowest >= FASTER:
        return "faster"
    return "no gain" if highest <= NO_GAIN else "unclear"


def paragraphs(works: Iterable[Compared]) -> tuple[str, ...]:
    """Return the conclusions as one paragraph for each workload that has any."""
    return tuple(f"{work.work}: {text}" for work in works if (text := " ".join(sentences(work))))


def sentences(compared: Compared) -> Iterator[str]:
    """Yield the conclusions about the systems that returned correct results, or why there are none."""
    others = [result for result in compared.ran if result is not compared.plain and not result.problem]
    if not others:
        return
    if not compared.quiet:
        yield (
            f"No conclusion: the machine was busy, and other programs took {compared.disturbed:.0%} of the"
            " CPU. Run the comparison again when the machine is idle."
        )
        return
    if len(compared.plain.rates) < MIN_ROUNDS:
        yield f"No conclusion: that needs at least {MIN_ROUNDS} rounds (--repeats)."
        return
    yield _bound(compared.plain)
    for kind, heading in _HEADINGS.items():
        if titles := [result.title for result in others if verdict(compared, result) == kind]:
            yield f"{heading}: {', '.join(titles)}."
    by_name = {result.variant: result for result in others}
    if (prefork := by_name.get("prefork")) and (local := by_name.get("multiprocessing")):
        lowest, highest = prefork.spread(local)
        yield (
            f"Celery prefork had {prefork.rate / local.rate:.2f} times the rate of multiprocessing"
            f" ({lowest:.2f} to {highest:.2f} between single rounds)."
        )
    yield from _overhead(compared, others)


def _bound(plain: Measurement) -> str:
    shares = [rate * seconds for rate, seconds in zip(plain.rates, plain.processors, strict=True)]
    text = f"A call takes {1000 / plain.rate:.1f} ms, {min(plain.cores, 1):.0%} of it CPU time"
    if max(shares) <= _WAITS:
        return f"{text}, so it is I/O-bound."
    return f"{text}, so it is CPU-bound." if min(shares) >= _COMPUTES else f"{text}."


def _overhead(compared: Compared, others: list[Measurement]) -> Iterator[str]:
    """Yield the extra CPU time of the fastest Celery pool, if it exceeds the spread of the rounds."""
    pools = [result for result in others if result.celery and verdict(compared, result) == "faster"]
    if not pools:
        return
    pool, plain = max(pools, key=lambda result: result.rate), compared.plain
    least = round(1000 * (min(pool.processors) - max(plain.processors)), 1)
    most = 1000 * (max(pool.processors) - min(plain.processors))
    if least > 0:
        yield (
            f"In this run, {pool.title} used {least:.1f} to {most:.1f} ms more CPU per call than the plain"
            f" loop, plus {1000 * pool.servers:.1f} ms in the broker and the result store."
        )
