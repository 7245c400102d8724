"""Track how long each host's current deployment step has run, to tell the user about slow steps.

This module is not thread-safe. It never reads the clock: callers pass the current time.
"""

from collections import Counter
from dataclasses import dataclass
from typing import Final

#: Seconds before the first reminder about a slow step, then between reminders. The last value repeats.
_PAUSES: Final = (3.0, 7.0, 30.0, 60.0)


@dataclass(frozen=True)
class Wait:
    """A deployment step that has run on ``hosts`` for ``seconds``. ``hint`` explains the delay to users."""

    hosts: tuple[str, ...]
    task: str
    seconds: float
    hint: str = ""

    def __str__(self) -> str:
        return f"{', '.join(self.hosts)}: {self.task} ({self.seconds:.0f} s)"


@dataclass(frozen=True)
class _Step:
    task: str
    hint: str
    started: float


class Waits:
    """Tracks the deployment step that each host is running, so that slow steps can be reported."""

    def __init__(self) -> None:
        self._steps: dict[str, _Step] = {}
        self._reported: Counter[tuple[str, str]] = Counter()

    def __bool__(self) -> bool:
        return bool(self._steps)

    def start(self, host: str, task: str, now: float, hint: str = "") -> None:
        """Record that ``host`` started the step ``task``. ``hint`` is shown if the step is slow."""
        self._steps[host] = _Step(task, hint, now)

    def finish(self, host: str) -> None:
        """Record that ``host``'s step finished."""
        self._steps.pop(host, None)
        running = {(step.task, step.hint) for step in self._steps.values()}
        self._reported = Counter({key: times for key, times in self._reported.items() if key in running})

    def clear(self) -> None:
        """Forget all running steps."""
        self._steps.clear()
        self._reported.clear()

    def slow(self, now: float) -> list[Wait]:
        """Return the steps that have been running for at least 3 s."""
        return [wait for wait in self._all(now).values() if wait.seconds >= _PAUSES[0]]

    def pop_due(self, now: float) -> list[Wait]:
        """Return the slow steps that should be reported to the user now, and record them as reported."""
        due = {
            key: wait for key, wait in self._all(now).items() if wait.seconds >= _due_at(self._reported[key])
        }
        self._reported.update(due.keys())
        return list(due.values())

    def _all(self, now: float) -> dict[tuple[str, str], Wait]:
        found: dict[tuple[str, str], Wait] = {}
        for host, step in sorted(self._steps.items(), key=lambda item: item[1].started):
            key = (step.task, step.hint)
            first = found.setdefault(key, Wait((), step.task, now - step.started, step.hint))
            found[key] = Wait((*first.hosts, host), step.task, first.seconds, step.hint)
        return found


def _due_at(times: int) -> float:
    """Return the age, in seconds, at which a slow step is reported again after ``times`` reports."""
    return sum(_PAUSES[: times + 1]) + max(0, times + 1 - len(_PAUSES)) * _PAUSES[-1]
