"""Measure how long short commands take: `make bench BENCH=commands [AGAINST=checkout]`.

Each checkout uses its own idle cluster, which is that of the benchmark `everyday`.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
import time
from pathlib import Path
from statistics import median
from typing import Final

from tests.benchmarks.everyday import systems
from tests.benchmarks.processes import MeasureError
from tests.benchmarks.scene import ROOT

NAME: Final = "commands"
_COMMANDS: Final = {
    "--help": ["--help"],
    "submit": ["submit", "increment", "[1]"],
    "task search": ["task", "search", "increment"],
}
#: Command -> "wall" or "CPU" -> for each round, the seconds of this checkout and then of the other.
Results = dict[str, dict[str, list[list[float]]]]


def measure(against: Path | None, repeats: int, port_base: int) -> Results:
    """Run each command ``repeats`` times in each checkout, in turn. Raise `MeasureError` if one fails."""
    results: Results = {}
    with (
        tempfile.TemporaryDirectory(prefix="bench-") as folder,
        systems.started(Path(folder), systems.Setup(port_base, against, stock=False)),
    ):
        places = list(zip([ROOT, against or ROOT], sorted(Path(folder).glob("[01]/*")), strict=False))
        for name, words in _COMMANDS.items():
            # The first round compiles the modules.
            _, *rounds = ([run(*place, words) for place in places] for _ in range(repeats + 1))
            results[name] = {
                kind: [[times[kind] for times in pair] for pair in rounds] for kind in ("wall", "CPU")
            }
    return results


def run(checkout: Path, inventory: Path, words: list[str]) -> dict[str, float]:
    """Return the "wall" and "CPU" seconds of a command. Raise `MeasureError` if it fails."""
    command = [str(checkout / ".venv" / "bin" / "clusterkit"), *words]
    environment = {"PATH": os.environ["PATH"], "HOME": str(Path.home()), "CLUSTER": str(inventory)}
    cpu, started = sum(os.times()[2:4]), time.monotonic()
    done = subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise MeasureError(f"{' '.join(command)} failed:\n{done.stderr}")
    return {"wall": time.monotonic() - started, "CPU": sum(os.times()[2:4]) - cpu}


def markdown(results: Results) -> str:
    """Return a table of the medians, and of the ratios of this checkout to the other."""
    lines = ["| command | time | this (s) | other (s) | ratio | range of the pairs |", "| --- " * 6 + "|"]
    for name, kinds in results.items():
        for kind, pairs in kinds.items():
            cells = [f"{median(seconds):.2f}" for seconds in zip(*pairs, strict=True)]
            if ratios := [pair[0] / pair[1] for pair in pairs if pair[1:]]:
                cells += [f"{median(ratios):.2f}", f"{min(ratios):.2f} to {max(ratios):.2f}"]
            lines.append(f"| `{name}` | {kind} | {' | '.join(cells)} |")
    return "\n".join(lines)
