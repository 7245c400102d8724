"""What a soak run saves while it runs. Its report needs nothing else."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any


@dataclass(frozen=True)
class Step:
    """An operation or a check. Times are in seconds; ``at`` counts from the start of the run."""

    name: str
    at: float
    seconds: float
    passed: bool
    outcome: str


@dataclass(frozen=True)
class Sample:
    """The state of the cluster, ``at`` seconds after the start of the run."""

    at: float
    sent: int
    finished: int
    processes: list[dict[str, Any]]
    """Each has `service`, `pid`, `memory` (resident MiB), `files` and `cpu` (seconds, with dead children)."""
    disk: dict[str, float]
    """MiB by directory of the cluster's home."""


@dataclass(frozen=True)
class Record:
    """The files of one run."""

    directory: Path

    def begin(self, machine: dict[str, str]) -> None:
        self.directory.mkdir(parents=True)
        (self.directory / "machine.json").write_text(json.dumps(machine), encoding="utf-8")
        (self.directory / "steps.jsonl").touch()
        (self.directory / "samples.jsonl").touch()

    def add(self, entry: Step | Sample) -> None:
        name = "steps.jsonl" if isinstance(entry, Step) else "samples.jsonl"
        with (self.directory / name).open("a", encoding="utf-8") as file:
            file.write(json.dumps(asdict(entry)) + "\n")

    def machine(self) -> dict[str, str]:
        return dict(self._read("machine.json")[0])

    def steps(self) -> list[Step]:
        return [Step(**fields) for fields in self._read("steps.jsonl")]

    def samples(self) -> list[Sample]:
        return [Sample(**fields) for fields in self._read("samples.jsonl")]

    def _read(self, name: str) -> list[Any]:
        return [json.loads(line) for line in (self.directory / name).read_text(encoding="utf-8").splitlines()]
