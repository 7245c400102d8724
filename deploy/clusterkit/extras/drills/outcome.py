"""The results of one drill and of a series of drills, and the JSON file in which they are saved."""

import json
from collections import Counter
from dataclasses import asdict, dataclass, field
from typing import Any, Final
lazy from collections.abc import Iterable, Mapping
lazy from pathlib import Path

from pydantic import ConfigDict, TypeAdapter, with_config

from clusterkit.extras.drills.accounting import Account, Window, percentile
from clusterkit.extras.drills.scheduler_checks import ScheduleCheck  # noqa: TC001 - pydantic reads it
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.extras.drills.executions import Execution
lazy from clusterkit.extras.drills.publish_log import Sent

RESULT: Final = "run.json"


@dataclass(frozen=True)
class Timeline:
    """Per-second counts of a drill's confirmed, executed and refused tasks. ``start`` is a Unix time."""

    start: float
    confirmed: tuple[int, ...]
    executed: tuple[int, ...]
    refused: tuple[int, ...]
    delay: tuple[float | None, ...]
    """The p95 delay in seconds of the tasks sent in each second; None if none was sent."""


def timeline(sent: Mapping[int, Sent], executions: Iterable[Execution]) -> Timeline:
    """Count confirms, errors and executions for each second of a drill."""
    start = min((publish.sent for publish in sent.values()), default=0.0)
    runs = list(executions)
    confirmed: Counter[int] = Counter()
    refused: Counter[int] = Counter()
    executed = Counter(int(run.end - start) for run in runs if run.end is not None and run.number in sent)
    first: dict[int, float] = {}
    for run in runs:
        first[run.number] = min(run.start, first.get(run.number, run.start))
    waited: dict[int, list[float]] = {}
    for number, publish in sent.items():
        if publish.answered is not None:
            (refused if publish.error else confirmed)[int(publish.answered - start)] += 1
        if number in first:
            waited.setdefault(int(publish.sent - start), []).append(max(first[number] - publish.sent, 0))
    length = max([*confirmed, *refused, *executed, *waited, 0]) + 1
    return Timeline(
        start,
        tuple(confirmed[at] for at in range(length)),
        tuple(executed[at] for at in range(length)),
        tuple(refused[at] for at in range(length)),
        tuple(percentile(sorted(waited[at]), 0.95) if at in waited else None for at in range(length)),
    )


@dataclass(frozen=True)
class Outcome:
    """The result of one drill: the injected fault, what happened to the tasks, and per-second counts."""

    fault: str
    does: str
    sees: str
    done: tuple[str, ...]
    """The steps taken to inject the fault, such as which process was killed on which host."""
    window: Window
    ledger: Account
    timeline: Timeline
    healthy: float | None
    """Seconds from the end of the fault until the cluster was healthy; None if it did not recover."""
    problems: tuple[str, ...]
    """The problems that the cluster's status still showed at the end of the drill."""
    beats: ScheduleCheck | None = None

    @property
    def passed(self) -> bool:
        """Whether the drill passed: no task was lost or mishandled, and the cluster is healthy again."""
        return self.ledger.passed and self.healthy is not None and (self.beats is None or self.beats.passed)


@with_config(ConfigDict(extra="forbid"))
@dataclass(frozen=True)
class Run:
    """The results of a series of drills. Each drill sends ``tasks`` tasks, at ``rate`` tasks per second."""

    name: str
    cluster: str
    settings: str
    """The Celery settings under test: `no-loss` (clusterkit's) or `stock` (Celery's defaults)."""
    tasks: int
    rate: float
    seed: int
    started: float
    """Seconds since the epoch."""
    machine: str
    """A description of the hosts, such as `7 hosts`."""
    outcomes: tuple[Outcome, ...] = ()
    skipped: dict[str, str] = field(default_factory=dict)
    """Faults that are not possible on the cluster, and why."""
    failed: dict[str, str] = field(default_factory=dict)
    """Drill name -> error, for drills that could not inject their fault."""
    planned: tuple[str, ...] = ()
    """The faults of the run, in their order."""
    bulk: bool = False
    """Whether tasks were published without waiting for each publisher confirm."""

    @property
    def missing(self) -> tuple[str, ...]:
        """The planned faults that were never injected because the series of drills stopped early."""
        known = {*self.failed, *(outcome.fault for outcome in self.outcomes)}
        return tuple(fault for fault in self.planned if fault not in known)

    @property
    def failures(self) -> list[str]:
        """Each drill that did not pass, with the number of lost tasks if it got as far as counting them."""
        counted = (each for each in self.outcomes if not each.passed)
        return [
            *(f"{each.fault} ({len(each.ledger.lost)} lost)" for each in counted),
            *(f"{fault} (tasks not counted)" for fault in (*self.failed, *self.missing)),
        ]

    @property
    def passed(self) -> bool:
        """Whether every planned drill ran and passed."""
        return not self.failures

    def to_json(self) -> dict[str, Any]:
        """Return the run as a JSON-serializable dict."""
        return {**asdict(self), "passed": self.passed}

    def write(self, directory: Path) -> None:
        """Write the run to `run.json` in ``directory``."""
        text = json.dumps(self.to_json(), indent=1)
        (directory / RESULT).write_text(text + "\n", encoding="utf-8")


def read(directory: Path) -> Run:
    """Load saved drill results from a directory or JSON file. Raise BadInputError if they are unreadable."""
    path = directory if directory.suffix == ".json" else directory / RESULT
    try:
        values = json.loads(path.read_text(encoding="utf-8"))
        del values["passed"]
        return TypeAdapter(Run).validate_python(values)
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise BadInputError(
            f"cannot read drill results from {path}: {error}",
            next_step="pass a directory that clusterkit drill wrote, below .cluster/<cluster>/drills/",
        ) from error
