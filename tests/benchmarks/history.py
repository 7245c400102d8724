"""The benchmark `history`: the size of a million tasks, the time of a search, and the recorder's CPU time.

Running a million tasks would take an hour, so `history_probe` passes their events directly to each checkout's
writer. The benchmark `everyday` has Flower's CPU time with real tasks.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.benchmarks.everyday.systems import KIT, OTHER
from tests.benchmarks.processes import MeasureError
from tests.benchmarks.report import number
from tests.benchmarks.scene import ROOT

NAME: Final = "history"
TASKS: Final = 1_000_000
#: Tasks in each measurement of the CPU time.
_RECORDED: Final = 20_000
#: Filled files stay here for later runs. Their names have a checksum of the code that wrote them.
_FOLDER: Final = Path(tempfile.gettempdir()) / "clusterkit-bench-history"

#: Figures by title and system.
Results = dict[str, dict[str, float]]


def measure(log: Callable[[str], None], *, against: Path | None, repeats: int, tasks: int) -> Results:
    """Return the medians of paired runs. Raise `MeasureError` if a search does not find exactly its task."""
    checkouts = {KIT: ROOT} | ({OTHER: against} if against else {})
    samples: dict[str, dict[str, list[float]]] = {}
    _FOLDER.mkdir(mode=0o700, exist_ok=True)
    log(f"Filling histories with {tasks:,} tasks, unless {_FOLDER} already has them")
    for step, count in (("search", tasks), ("record", min(tasks, _RECORDED))):
        for turn in range(repeats):
            for name in list(checkouts)[:: -1 if turn % 2 else 1]:
                for title, value in _probe(checkouts[name], step, count).items():
                    log(f"{name}: {title}: {number(value)}")
                    samples.setdefault(title, {}).setdefault(name, []).append(value)
    return {
        title: {name: statistics.median(values) for name, values in systems.items()}
        for title, systems in samples.items()
    }


def _probe(checkout: Path, step: str, count: int) -> dict[str, float]:
    script = Path(__file__).with_name("history_probe.py")
    command = [str(checkout / ".venv/bin/python"), "-P", str(script), step, str(count), str(_FOLDER)]
    done = subprocess.run(
        command, env={"PYTHONPATH": str(checkout / "deploy")}, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise MeasureError(f"{' '.join(command)} failed:\n{done.stderr}")
    return dict(json.loads(done.stdout))


def markdown(results: Results) -> str:
    """Return a table with a column for each system, and their ratio."""
    names = [KIT, OTHER, "ratio"] if OTHER in results["Tasks"] else [KIT]
    rows = [["History", *names], ["---", *["---:"] * len(names)]]
    for title, values in results.items():
        figures = values | {"ratio": values[KIT] / values.get(OTHER, 1)}
        rows.append([title, *(number(figures[name]) for name in names)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
