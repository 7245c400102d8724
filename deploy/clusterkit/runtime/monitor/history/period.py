"""Says when the size limit shortens the period that the history holds, or soon will."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.history.schema import HOUR, MINUTE

if TYPE_CHECKING:
    from clusterkit.runtime.monitor.history.queries import Coverage

#: Seconds over which growth is measured, to include a daily peak, and for which the forecast looks ahead.
_DAY: Final = 24 * HOUR
#: Below this fullness, there is no forecast, because a short burst would cause a false alarm.
_HALF: Final = 0.5


class PeriodWatch:
    """Compares the history with the ``seconds`` that it should hold. Call `update` once a minute.

    ``limit`` describes the size limit for a reader.
    """

    def __init__(self, seconds: int, limit: str) -> None:
        #: How the history falls short, or "".
        self.remark = ""
        self._seconds = seconds
        self._limit = limit
        self._samples: deque[tuple[float, float]] = deque(maxlen=_DAY // MINUTE)

    def update(self, now: float, coverage: Coverage, fullness: float) -> None:
        """Set `remark` from the history's ``coverage`` and its `Pruner.fullness`."""
        self._samples.append((now, fullness))
        self.remark = self._shortened(now, coverage) or self._forecast(now, fullness)

    def _shortened(self, now: float, coverage: Coverage) -> str:
        if coverage.pruned <= coverage.since:
            return ""
        tasks, failures = (
            duration(max(int(now - coverage.complete_since(state)), 0)) for state in ("", "FAILURE")
        )
        return (
            f"the size limit ({self._limit}) has cut the task history to {tasks} instead of"
            f" {duration(self._seconds)}; it has the failed tasks of {failures}"
        )

    def _forecast(self, now: float, fullness: float) -> str:
        then, earlier = self._samples[0]
        if fullness < _HALF or fullness <= earlier or now <= then:
            return ""
        seconds_to_fill = (now - then) / (fullness - earlier)
        seconds_left = max(1 - fullness, 0) * seconds_to_fill
        if seconds_left > _DAY or seconds_to_fill > self._seconds:
            return ""
        return (
            f"at its recent growth, the task history will reach its size limit ({self._limit}) in"
            f" {duration(int(seconds_left))}, and then hold less than {duration(self._seconds)}"
        )
