"""The recent minutes of each queue, for the sparklines of the Overview and of Queues."""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass
from typing import Final, TypedDict

from clusterkit.runtime.monitor.flower.api import HISTORY
from clusterkit.runtime.monitor.history.queries import HistoryError
from clusterkit.runtime.monitor.history.schema import MINUTE

#: The minutes of a sparkline. A new history has fewer, so that its first bars are not a sliver.
_MOST, _FEWEST = 30, 10
#: Seconds for which the trends are reused: the interval of the backlog's samples.
FRESH: Final = 15.0


class Trend(TypedDict):
    """A number for each minute, oldest first."""

    backlog: list[int]
    succeeded: list[int]
    failed: list[int]


@dataclass(frozen=True)
class Trends:
    """Reads the trends of ``queues``. Equal instances share an entry of `Site.cached`."""

    queues: tuple[str, ...]

    def __call__(self) -> dict[str, Trend]:
        """Return the trend of each queue, or none if the history cannot be read."""
        trends = {}
        with contextlib.suppress(HistoryError):  # the banner reports it
            now = time.time()
            minutes = min(max(int(now - HISTORY.coverage().since) // MINUTE + 1, _FEWEST), _MOST)
            since = (int(now) // MINUTE - minutes + 1) * MINUTE
            for queue in self.queues:
                points = HISTORY.series(since, now, MINUTE, queue=queue)
                backlog = HISTORY.backlog(since, MINUTE, queue)
                trends[queue] = Trend(
                    backlog=[backlog.get(minute, 0) for minute in points],
                    succeeded=[totals.succeeded for totals in points.values()],
                    failed=[totals.failed for totals in points.values()],
                )
        return trends
