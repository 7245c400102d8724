"""Work out what happened to each task of a drill (a fault-injection test): completed, lost or repeated."""

import math
from collections import Counter, defaultdict
from dataclasses import dataclass
from typing import Any, Final
lazy from collections.abc import Callable, Iterable, Mapping, Sequence

from clusterkit.extras.drills.publish_log import SPECIAL, Sent, task_id
from clusterkit.runtime.core.builtin.drill import ON_PURPOSE
lazy from clusterkit.extras.drills.executions import Execution

#: A task is late if it waits more than this multiple of the p95 wait before the fault, ...
_LATE_FACTOR: Final = 3
#: ... and more than this many seconds.
_LATE_AT_LEAST: Final = 1.0

RECOVERY: Final = (
    "Recovery: seconds from the end of the fault until the last late task finished and the last publish"
    " failed. A task is late if its latency, without its own run time, exceeds both 1 s and 3 times the p95"
    " before the fault."
)


@dataclass(frozen=True)
class Window:
    """The start and end of an injected fault, as Unix times. They are equal for an instant fault (a kill)."""

    start: float
    end: float


@dataclass(frozen=True)
class Delays:
    """How long ``count`` tasks waited between publish and start: the median, p95 and maximum in seconds."""

    count: int
    p50: float
    p95: float
    longest: float


@dataclass(frozen=True)
class Account:
    """Counts of what happened to a drill's tasks: how many were sent, completed, lost or repeated."""

    sent: int
    confirmed: int
    """Tasks that the broker confirmed. With publisher confirms off, tasks published without an error."""
    once: int
    """Tasks that started exactly once and completed."""
    started_again: int
    """Tasks that started more than once, for example because their worker died."""
    completed_again: int
    """Tasks that ran to completion more than once."""
    lost: tuple[int, ...]
    """Sequence numbers of the tasks that were confirmed but neither completed nor dead-lettered."""
    dead: tuple[int, ...]
    """Sequence numbers of the dead-lettered tasks."""
    refused: int
    """Tasks whose publish raised an error in the producer."""
    errors: dict[str, int]
    """The number of failed publishes for each exception type."""
    refused_but_ran: int
    unknown: int
    """Tasks whose producer was killed during the publish, before it got a confirm or an error."""
    unknown_but_ran: int
    results_missing: int
    """Completed, revoked or dead-lettered tasks that have no stored result. A caller would wait forever."""
    waiting: int
    """Messages still queued when the drill stopped waiting."""
    delays: dict[str, Delays]
    """Delays of the tasks sent `before` the fault, `during` it (including recovery) and `after` it."""
    late_after: float
    """Seconds of waiting after which a task counts as late."""
    recovery: float
    """Seconds from the end of the fault until tasks were no longer late and publishes no longer failed."""
    revoked: int = 0
    revoked_but_ran: int = 0
    results_wrong: int = 0
    """Completed tasks whose stored result is not what the task returned or raised."""

    @property
    def passed(self) -> bool:
        """Whether the drill (a fault-injection test) passed.

        It fails if a task was lost, stayed queued, ran although revoked, had a wrong result or was
        dead-lettered. Only tasks that inject the fault, such as poison tasks, may be dead-lettered.
        """
        return not (self.lost or self.results_wrong or self.waiting or self.revoked_but_ran) and all(
            number >= SPECIAL for number in self.dead
        )


def make(  # noqa: PLR0913 - one argument per data source
    drill: str,
    sent: Mapping[int, Sent],
    executions: Iterable[Execution],
    *,
    dead_letters: Iterable[str],
    results: Mapping[str, Mapping[str, Any]],
    window: Window,
    work: Callable[[int], float] = lambda _: 0.0,
    waiting: int = 0,
    unkept: Iterable[int] = (),
) -> Account:
    """Count the completed, lost and repeated tasks of a drill (a fault-injection test).

    Args:
        drill: The drill's id.
        sent: The outcome of each publish, by task number.
        executions: The runs that the tasks recorded.
        dead_letters: The ids of the dead-lettered tasks.
        results: The stored results, by task id.
        window: When the fault started and ended.
        work: Returns the run time in seconds for a task number.
        waiting: The number of messages left in the queues.
        unkept: The numbers of failed tasks whose messages should have been kept for replay, but were not.
    """
    runs: dict[int, list[Execution]] = defaultdict(list)
    for execution in executions:
        if execution.number in sent:
            runs[execution.number].append(execution)
    completed = {
        number: count for number in sent if (count := sum(run.end is not None for run in runs[number]))
    }
    dead_ids = set(dead_letters)
    dead = tuple(sorted(number for number in sent if task_id(drill, number) in dead_ids))
    confirmed = {number for number, publish in sent.items() if publish.confirmed}
    refused = {number for number, publish in sent.items() if publish.error}
    unknown = {number for number, publish in sent.items() if publish.answered is None}
    revoked = {number for number, publish in sent.items() if publish.revoked}
    finished = (completed.keys() - set(unkept)) | set(dead) | revoked
    late_after = max(_LATE_AT_LEAST, _LATE_FACTOR * _delays(sent, runs, window)["before"].p95)
    recovery = _recovery(sent, runs, window, late_after, work)
    return Account(
        sent=len(sent),
        confirmed=len(confirmed),
        once=sum(len(runs[number]) == 1 for number in completed),
        started_again=sum(len(each) > 1 for each in runs.values()),
        completed_again=sum(count > 1 for count in completed.values()),
        lost=tuple(sorted(confirmed - finished)),
        dead=dead,
        refused=len(refused),
        errors=dict(Counter(sent[number].error for number in sorted(refused)).most_common()),
        refused_but_ran=len(refused & completed.keys()),
        unknown=len(unknown),
        unknown_but_ran=len(unknown & completed.keys()),
        results_missing=sum(task_id(drill, number) not in results for number in finished),
        waiting=waiting,
        # An instantaneous fault has no length of its own: its effect lasts until all have recovered.
        delays=_delays(sent, runs, Window(window.start, window.end + recovery)),
        late_after=round(late_after, 3),
        recovery=recovery,
        revoked=len(revoked),
        revoked_but_ran=sum(bool(runs[number]) for number in revoked),
        results_wrong=sum(
            not _is_right(number, result)
            for number in completed.keys() - set(dead)
            if (result := results.get(task_id(drill, number)))
        ),
    )


def _is_right(number: int, result: Mapping[str, Any]) -> bool:
    if result["status"] == "SUCCESS":
        return bool(result["result"] == number)
    return result["status"] == "FAILURE" and ON_PURPOSE in str(result["result"])


def _delays(
    sent: Mapping[int, Sent], runs: Mapping[int, list[Execution]], window: Window
) -> dict[str, Delays]:
    by_part: dict[str, list[float]] = {"before": [], "during": [], "after": []}
    for number, publish in sent.items():
        if runs[number]:
            first = min(run.start for run in runs[number])
            by_part[_part(publish.sent, window)].append(max(first - publish.sent, 0))
    return {part: _summary(values) for part, values in by_part.items()}


def _part(at: float, window: Window) -> str:
    if at < window.start:
        return "before"
    return "during" if at <= window.end else "after"


def _summary(values: list[float]) -> Delays:
    ordered = sorted(values)
    return Delays(
        len(ordered), percentile(ordered, 0.5), percentile(ordered, 0.95), round(max(ordered, default=0), 3)
    )


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile of a sorted list (0 if empty). ``share`` is 0.95 for the p95."""
    if not ordered:
        return 0.0
    return round(ordered[max(math.ceil(share * len(ordered)) - 1, 0)], 3)


def _recovery(
    sent: Mapping[int, Sent],
    runs: Mapping[int, list[Execution]],
    window: Window,
    late_after: float,
    work: Callable[[int], float],
) -> float:
    last = window.end
    for number, publish in sent.items():
        if publish.error and publish.answered is not None:
            last = max(last, publish.answered)
        finishes = [run.end for run in runs[number] if run.end is not None]
        # A task sent before the fault is late too if the fault interrupted it.
        if publish.special or not finishes or min(finishes) < window.start:
            continue
        if min(finishes) - publish.sent - work(number) > late_after:
            last = max(last, min(finishes))
    return round(last - window.end, 1)
