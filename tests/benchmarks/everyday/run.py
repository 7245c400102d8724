"""The benchmark `everyday`: ordinary Celery code on a whole cluster, and on stock Celery with Valkey."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from tests.benchmarks.everyday import systems
from tests.benchmarks.everyday.systems import KIT, Setup, System
from tests.benchmarks.everyday.works import Work
from tests.benchmarks.processes import in_turn

NAME: Final = "everyday"
#: Seconds after which a producer is killed.
_LONGEST: Final = 600.0
_QUICK: Final = 100


@dataclass(frozen=True)
class Result:
    """One run of one workload on one system."""

    work: str
    system: str
    tasks: int
    seconds: float
    """Until the last task has run, or the median of the workload's timed calls."""
    cpu: dict[str, float]
    """Milliseconds of CPU time per task, by kind of process."""
    memory: float
    """MiB by which the producer and the workers grew at their peaks."""

    @property
    def total(self) -> float:
        return sum(self.cpu.values())


def measure(
    works: Mapping[str, Work], setup: Setup, log: Callable[[str], None], *, repeats: int, quick: bool
) -> Iterator[Result]:
    """Run each workload ``repeats`` times on every system, and reverse the systems' order in each round.

    Raises:
        MeasureError: A system did not start, a task did not run exactly once, or a result was wrong.
    """
    setup = replace(
        setup,
        rows=max((work.count for work in works.values() if work.function == "django"), default=0),
        pools=tuple(sorted({work.queue for work in works.values()} - {"default"})),
        exports=any(work.interface == "env" for work in works.values()),
    )
    with (
        tempfile.TemporaryDirectory(prefix="everyday-") as folder,
        systems.started(Path(folder), setup) as running,
    ):
        for turn in range(repeats):
            for name, work in works.items():
                for system in running[:: -1 if turn % 2 else 1]:
                    if system.name == KIT or not work.is_optional:
                        log(f"{name}: {system.name}")
                        count = min(_QUICK, work.count) if quick else work.count
                        yield _run_once(
                            name, replace(work, count=count), system, Path(folder, "producer.log")
                        )


def _run_once(name: str, work: Work, system: System, log: Path) -> Result:
    words = map(str, (work.function, work.count, work.size, work.queue, work.interface))
    measured = in_turn(
        [str(system.python), "-m", "everydaywork", *words],
        system.exported if work.interface == "env" else system.environment,
        system.processes,
        log,
        "producer",
        settle=lambda is_done: systems.wait_until_idle(system, is_done=is_done),
        sized=system.processes["workers"],
        longest=_LONGEST,
    )
    used = measured.used
    producer, everything = used.pop("producer"), used.pop("all")
    used = {"producer": producer, **used, "other": max(everything - sum(used.values()), 0.0)}
    cpu = {kind: 1_000 * seconds / work.count for kind, seconds in used.items()}
    seconds = measured.answer["call"] or measured.answer["seconds"]
    return Result(name, system.name, work.count, seconds, cpu, measured.added)
