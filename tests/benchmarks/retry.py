"""Measure `failed retry --all`: `make bench BENCH=retry [AGAINST=checkout]`.

The tasks really fail. They are retried into a paused queue, so that only the command is timed.
"""

import tempfile
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Final

import kombu

from clusterkit.runtime import client
from clusterkit.runtime.bulk import submit_many
from clusterkit.runtime.contract.failure_record import FAILED
from tests.benchmarks import commands
from tests.benchmarks.everyday import systems
from tests.benchmarks.processes import MeasureError
from tests.benchmarks.scene import ROOT
from tests.support.harness import eventually

NAME: Final = "retry"
TASKS: Final = 100_000
#: For each round, the seconds of this checkout and then of the other.
Results = list[list[float]]


def measure(
    against: Path | None, port_base: int, log: Callable[[str], None], *, repeats: int, tasks: int
) -> Results:
    """Retry ``tasks`` failures ``repeats`` times in each checkout, in turn, or raise `MeasureError`."""
    setup = systems.Setup(port_base, against, stock=False, has_idle_queue=True)
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as folder,
        systems.started(Path(folder), setup) as every,
    ):
        places = list(zip(every, [ROOT, against or ROOT], sorted(Path(folder).glob("[01]/*")), strict=False))
        return [[_once(*place, tasks, log) for place in places] for _ in range(repeats)]


def _once(
    system: systems.System, checkout: Path, inventory: Path, tasks: int, log: Callable[[str], None]
) -> float:
    log(f"{system.name}: {tasks:,} tasks fail")
    with kombu.Connection(system.broker_url) as connection:
        channel = connection.channel()
        with client.connect(path=system.environment["CLUSTERKIT_CONFIG"]) as app:
            submit_many("fail", range(tasks), app=app)
        eventually(
            lambda: channel.queue_declare(FAILED, passive=True).message_count == tasks,
            what="all tasks have failed",
            within=1_800,
            every=1,
        )
        systems.wait_until_idle(system, is_done=True)
        seconds = commands.run(checkout, inventory, ["failed", "retry", "--all", "--to", systems.IDLE])[
            "wall"
        ]
        counts = channel.queue_purge(systems.IDLE), channel.queue_declare(FAILED, passive=True).message_count
    if counts != (tasks, 0):
        raise MeasureError(f"{system.name} has retried {counts[0]} of {tasks} tasks, and kept {counts[1]}")
    log(f"{system.name}: retried in {seconds:.1f} s")
    return seconds


def markdown(tasks: int, results: Results) -> str:
    """Return the medians, and the median ratio of this checkout to the other."""
    cells = [f"{median(seconds):.1f}" for seconds in zip(*results, strict=True)]
    cells += (
        [f"{median(ratios):.2f}"] if (ratios := [each[0] / each[1] for each in results if each[1:]]) else []
    )
    return f"| tasks | this (s) | other (s) | ratio |\n{'| ---: ' * 4}|\n| {tasks:,} | {' | '.join(cells)} |"
