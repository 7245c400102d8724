"""The benchmark `everyday`: ordinary Celery code on a whole cluster, and on stock Celery with Valkey."""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from tests.benchmarks.everyday import systems
from tests.benchmarks.everyday.systems import KIT, System
from tests.benchmarks.processes import cpu_seconds, in_turn
from tests.benchmarks.report import number

NAME: Final = "everyday"
#: A system is idle if it uses less than this share of a core for `_IDLE_FOR` seconds.
_IDLE, _IDLE_FOR, _IDLE_WITHIN = 0.25, 0.25, 60.0
#: Seconds after which a producer is killed.
_LONGEST: Final = 600.0
_QUICK: Final = 100


@dataclass(frozen=True)
class Work:
    """A workload: the ``function`` of `everydaywork`, with ``count`` tasks."""

    function: str
    count: int
    title: str
    is_optional: bool = False
    """Whether it takes minutes on stock Celery. It then runs only on request, and only on this checkout."""
    queue: str = "default"
    """Its node has the prefork pool, unless the queue is `systems.GEVENT`."""


WORK: Final = {
    "loop": Work("loop", 2_000, "A loop of 2,000 `delay()`"),
    "delay": Work("timed_loop", 2_000, "A loop of 2,000 `delay()`, until all are sent"),
    "paced": Work("paced", 200, "50 tasks a second for 4 s"),
    "round-trip": Work("round_trip", 200, "`delay().get()`, each"),
    "group": Work("one_group", 5_000, "A group of 5,000, with `get()`"),
    "group-delay": Work("small_groups", 1_000, "`group(100 tasks).delay()`, until it returns"),
    "chord": Work("one_chord", 5_000, "A chord of 5,000"),
    "large-chord": Work("one_chord", 50_000, "A chord of 50,000", is_optional=True),
    "chains": Work("chains", 1_000, "100 chains of 10"),
    "countdown": Work("countdown", 2_000, "2,000 tasks with `countdown=7`, until all are sent"),
    "retry": Work("retries", 400, "400 tasks that retry once after 1 s"),
    "failure": Work("failures", 500, "500 tasks that raise"),
    "logging": Work("logs", 2_000, "2,000 tasks that log ten lines"),
    "django": Work("django", 500, "500 Django tasks with one query"),
}
_LARGE: Final = {
    "dicts": Work("dicts", 250, "An argument of 1,000 small dictionaries"),
    "tokens": Work("tokens", 250, "1,000 dictionaries, each with a token"),
    "token-error": Work("token_errors", 100, "Those tokens, and an error that quotes them"),
    "token-logs": Work("token_logs", 60, "Those tokens, and 20 log lines of 50 kB"),
}
WORK.update(_LARGE)
WORK.update(
    {
        f"{name}-gevent": replace(work, title=f"{work.title}, on gevent", queue=systems.GEVENT)
        for name, work in _LARGE.items()
    }
)
USUAL: Final = [name for name, work in WORK.items() if not work.is_optional]


@dataclass(frozen=True)
class Result:
    """One run of one workload on one system."""

    work: str
    system: str
    seconds: float
    """Until the last task has run, or the median of the workload's timed calls."""
    cpu: dict[str, float]
    """Milliseconds of CPU time per task, by kind of process."""

    @property
    def total(self) -> float:
        return sum(self.cpu.values())


def measure(  # noqa: PLR0913
    names: Sequence[str],
    log: Callable[[str], None],
    *,
    against: Path | None,
    repeats: int,
    port_base: int,
    quick: bool,
    stock: bool = True,
) -> Iterator[Result]:
    """Run each workload ``repeats`` times on every system, and reverse the systems' order in each round.

    Raises:
        MeasureError: A system did not start, a task did not run exactly once, or a result was wrong.
    """
    rows = WORK["django"].count if "django" in names else 0
    has_gevent = any(WORK[name].queue == systems.GEVENT for name in names)
    with (
        tempfile.TemporaryDirectory(prefix="everyday-") as folder,
        systems.started(Path(folder), against, port_base, rows, stock=stock, gevent=has_gevent) as running,
    ):
        for turn in range(repeats):
            for name in names:
                for system in running[:: -1 if turn % 2 else 1]:
                    if system.name == KIT or not WORK[name].is_optional:
                        log(f"{name}: {system.name}")
                        count = min(_QUICK, WORK[name].count) if quick else WORK[name].count
                        yield run_once(name, count, system, Path(folder) / "producer.log")


def run_once(name: str, count: int, system: System, log: Path) -> Result:
    """Run the workload ``name`` with ``count`` tasks."""
    measured = in_turn(
        [str(system.python), "-m", "everydaywork", WORK[name].function, str(count), WORK[name].queue],
        system.environment,
        system.processes,
        log,
        "producer",
        settle=lambda: _wait_until_idle(system),
        longest=_LONGEST,
    )
    used = measured.used
    producer, everything = used.pop("producer"), used.pop("all")
    used = {"producer": producer, **used, "other": max(everything - sum(used.values()), 0.0)}
    seconds = measured.answer["call"] or measured.answer["seconds"]
    return Result(
        name, system.name, seconds, {kind: 1_000 * seconds / count for kind, seconds in used.items()}
    )


def _wait_until_idle(system: System) -> None:
    """Wait for the work that outlasts the tasks, such as Flower's backlog of events."""
    time.sleep(1)  # the history's recorder is idle between its polls
    deadline, before = time.monotonic() + _IDLE_WITHIN, cpu_seconds(system.processes["all"])
    while time.monotonic() < deadline:
        time.sleep(_IDLE_FOR)
        now = cpu_seconds(system.processes["all"])
        if now - before < _IDLE * _IDLE_FOR:
            return
        before = now


def markdown(results: Sequence[Result]) -> str:
    """Return the tables of medians: each comparison with this checkout, then the CPU time by process."""
    runs: dict[tuple[str, str], list[Result]] = {}
    for result in results:
        runs.setdefault((result.work, result.system), []).append(result)
    works = list(dict.fromkeys(result.work for result in results))
    peers = [name for name in dict.fromkeys(result.system for result in results) if name != KIT]
    tables = [
        _table(
            ["Work", f"Time: {KIT}", peer, "Ratio", f"CPU ms per task: {KIT}", peer, "Ratio"],
            [_comparison(work, runs[work, KIT], runs[work, peer]) for work in works if (work, peer) in runs],
        )
        for peer in peers
    ]
    kinds = list(results[0].cpu)
    by_process = [
        [
            f"{work}: {system}",
            _range([run.seconds for run in own]),
            number(statistics.median(run.total for run in own)),
            *(number(statistics.median(run.cpu[kind] for run in own)) for kind in kinds),
        ]
        for (work, system), own in runs.items()
    ]
    return "\n\n".join([*tables, _table(["Work", "Time", "CPU ms per task", *kinds], by_process)])


def _comparison(work: str, own: Sequence[Result], peer: Sequence[Result]) -> list[str]:
    times = [statistics.median(run.seconds for run in runs) for runs in (own, peer)]
    totals = [statistics.median(run.total for run in runs) for runs in (own, peer)]
    return [
        WORK[work].title,
        *(*map(_time, times), f"{times[0] / times[1]:.2f}"),
        *(*map(number, totals), f"{totals[0] / totals[1]:.2f}"),
    ]


def _range(times: Sequence[float]) -> str:
    return " to ".join(dict.fromkeys([_time(min(times)), _time(max(times))]))


def _time(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1 else f"{number(1_000 * seconds)} ms"


def _table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    rule = ["---", *["---:"] * (len(headings) - 1)]
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (headings, rule, *rows))
