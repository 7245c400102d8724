"""Steps that are under way on hosts, and when it is time to say that they still are.

Time is given by who asks, and so is a lock where several threads do (``clusterkit.ops.common.progress``).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

#: Seconds after which a step is said to take long: the first time, and each time after that.
_PAUSES: Final = (3.0, 7.0, 30.0, 60.0)


@dataclass(frozen=True)
class Wait:
    """A step that hosts are at for ``seconds``; ``hint`` says what it waits for, where that is known."""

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
    began: float


class Waits:
    """What every host is at. Hosts that are at the same thing are told of together."""

    def __init__(self) -> None:
        self._steps: dict[str, _Step] = {}
        self._said: dict[tuple[str, str], int] = {}

    def __bool__(self) -> bool:
        return bool(self._steps)

    def begin(self, host: str, task: str, now: float, hint: str = "") -> None:
        """Note that ``host`` has begun a step."""
        self._steps[host] = _Step(task, hint, now)

    def end(self, host: str) -> None:
        """Note that the step of ``host`` has ended, whatever came of it."""
        self._steps.pop(host, None)
        self._forget()

    def clear(self) -> None:
        """Note that nothing is under way any more."""
        self._steps.clear()
        self._forget()

    def long(self, now: float) -> list[Wait]:
        """Return the steps that take long by now."""
        return [wait for wait in self._all(now).values() if wait.seconds >= _PAUSES[0]]

    def to_say(self, now: float) -> list[Wait]:
        """Return the steps of which a line is due by now; it counts as said."""
        due = {key: wait for key, wait in self._all(now).items() if wait.seconds >= _after(self._times(key))}
        for key in due:
            self._said[key] = self._times(key) + 1
        return list(due.values())

    def _times(self, key: tuple[str, str]) -> int:
        return self._said.get(key, 0)

    def _all(self, now: float) -> dict[tuple[str, str], Wait]:
        """Return all steps that are under way, the longest first."""
        found: dict[tuple[str, str], Wait] = {}
        for host, step in sorted(self._steps.items(), key=lambda item: item[1].began):
            key = (step.task, step.hint)
            first = found.setdefault(key, Wait((), step.task, now - step.began, step.hint))
            found[key] = Wait((*first.hosts, host), step.task, first.seconds, step.hint)
        return found

    def _forget(self) -> None:
        there = {(step.task, step.hint) for step in self._steps.values()}
        self._said = {key: times for key, times in self._said.items() if key in there}


def _after(times: int) -> float:
    """Return after how many seconds a step is told of that was told of so many times."""
    return sum(_PAUSES[: times + 1]) + max(0, times + 1 - len(_PAUSES)) * _PAUSES[-1]
