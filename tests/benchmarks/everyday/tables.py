"""The tables of the benchmark `everyday`."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from tests.benchmarks.everyday.run import Result
from tests.benchmarks.everyday.systems import KIT, STOCK
from tests.benchmarks.everyday.works import TENTH, Work
from tests.benchmarks.report import number

#: MiB. A process that reuses freed memory does not grow, so less than this says nothing about the work.
_LEAST_MEMORY: Final = 5.0

#: The runs by workload and system.
_Runs = dict[tuple[str, str], list[Result]]


def markdown(works: Mapping[str, Work], results: Sequence[Result]) -> str:
    """Return the tables of medians: the comparisons, the growth, and the CPU time by process."""
    runs: _Runs = {}
    for result in results:
        runs.setdefault((result.work, result.system), []).append(result)
    peers = [name for name in dict.fromkeys(result.system for result in results) if name != KIT]
    parts = [*(_comparison(works, runs, peer) for peer in peers), _growth(runs), _by_process(runs)]
    return "\n\n".join(filter(None, parts))


def _median(runs: Sequence[Result], value: Callable[[Result], float]) -> float:
    return statistics.median(map(value, runs))


def _comparison(works: Mapping[str, Work], runs: _Runs, peer: str) -> str:
    rows, ratios = [], {}
    for name, work in works.items():
        if (name, peer) not in runs:
            continue
        times = [_median(runs[name, system], lambda run: run.seconds) for system in (KIT, peer)]
        totals = [_median(runs[name, system], lambda run: run.total) for system in (KIT, peer)]
        is_alike = work.is_in_stock or peer != STOCK
        if is_alike:
            ratios[name] = totals[0] / totals[1]
        rows.append(
            [
                work.title if is_alike else f"{work.title} (not in stock Celery)",
                *(*map(_time, times), f"{times[0] / times[1]:.2f}"),
                *(*map(number, totals), f"{totals[0] / totals[1]:.2f}"),
            ]
        )
    table = _table(["Work", f"Time: {KIT}", peer, "Ratio", f"CPU ms per task: {KIT}", peer, "Ratio"], rows)
    if len(ratios) < 2:
        return table
    worst = sorted(ratios, key=ratios.__getitem__, reverse=True)[:3]
    return (
        f"{table}\n\nRatios of CPU time, for the work that both have: geometric mean"
        f" {statistics.geometric_mean(ratios.values()):.2f};"
        f" highest {', '.join(f'`{name}` {ratios[name]:.2f}' for name in worst)}."
    )


def _growth(runs: _Runs) -> str:
    rows = []
    for (name, system), large in runs.items():
        if small := runs.get((f"{name}-{TENTH}", system)):
            times = [_median(own, lambda run: run.seconds) for own in (small, large)]
            cpu = [_median(own, lambda run: run.total * run.tasks) for own in (small, large)]
            # Only the first round: in a later one, the small input reuses what the large one has freed.
            memory = [max(own[0].memory, _LEAST_MEMORY) for own in (small, large)]
            factors = [f"{after / before:.1f}" for before, after in (times, cpu, memory)]
            rows.append([f"{name}: {system}", *factors, " to ".join(map(number, memory))])
    headings = ["Ten times the input", "Time", "CPU time", "Memory", f"Added MiB, at least {_LEAST_MEMORY:g}"]
    return _table(headings, rows) if rows else ""


def _by_process(runs: _Runs) -> str:
    kinds = list(next(iter(runs.values()))[0].cpu)
    rows = [
        [
            f"{work}: {system}",
            _range([run.seconds for run in own]),
            number(_median(own, lambda run: run.total)),
            *(number(statistics.median(run.cpu[kind] for run in own)) for kind in kinds),
        ]
        for (work, system), own in runs.items()
    ]
    return _table(["Work", "Time", "CPU ms per task", *kinds], rows)


def _range(times: Sequence[float]) -> str:
    return " to ".join(dict.fromkeys([_time(min(times)), _time(max(times))]))


def _time(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1 else f"{number(1_000 * seconds)} ms"


def _table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    rule = ["---", *["---:"] * (len(headings) - 1)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (headings, rule, *rows))
