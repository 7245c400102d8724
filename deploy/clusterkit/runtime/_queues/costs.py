"""The table of costs by task name, for `clusterkit task costs` and the Costs page. No worker is asked."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

from clusterkit.runtime._queues.health import list_names
from clusterkit.runtime._util.durations import duration
from clusterkit.runtime.contract.counters import GROWTH_NOISE, OTHER, PEAK_NOISE
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from clusterkit.runtime.contract.counters import Report

#: A row's numbers, and their headings.
NUMBERS: Final = {
    "runs": "runs", "failed": "failed", "time": "time", "mean_time": "time/run",
    "cpu": "CPU", "mean_cpu": "CPU/run", "memory": "memory/run", "samples": "samples", "peak": "peak growth",
}  # fmt: skip
#: The pools that run one task at a time in each process, and those that give each task a thread.
_ALONE, _THREADS = {"prefork", "solo"}, {"threads", "asyncio"}
_KIB, _MINUTE = 1024, 60


def table(reports: Mapping[str, Report], sort: str) -> dict[str, Any]:
    """Return ``tasks``, a row for each task name and pool, and ``notes`` on what the rows lack.

    ``reports`` is `counters.read`. Rows have `NUMBERS`, in seconds and bytes, or None for what is unknown.

    Raises:
        BadInputError: ``sort`` is neither `task` nor one of `NUMBERS`, which sort the largest first.
    """
    keys = ("task", *NUMBERS)
    if sort not in keys:
        raise BadInputError(f"cannot sort by {sort!r}", next_step=f"choose one of {', '.join(keys)}")
    nodes: dict[tuple[str, str], list[Report]] = defaultdict(list)
    for report in reports.values():
        if report.costs is not None:
            started = (name for name, counts in report.tasks.items() if counts.started and name != OTHER)
            for task in {*started, *report.costs}:
                nodes[task, report.pool].append(report)
    rows = [_row(task, pool, nodes[task, pool]) for task, pool in sorted(nodes)]
    if sort != "task":
        rows.sort(key=lambda row: (row[sort] is None, -(row[sort] or 0)))
    return {"tasks": rows, "sort": sort, "notes": [*_notes(reports, rows)]}


def _row(task: str, pool: str, reports: list[Report]) -> dict[str, Any]:
    costs = [report.costs[task] for report in reports if report.costs and task in report.costs]
    counts = [report.tasks[task] for report in reports if task in report.tasks]  # only `MAX_NAMES` have them
    ended, samples = sum(cost.runs for cost in costs), sum(cost.samples for cost in costs)
    seconds, has_cpu = (
        sum(cost.seconds for cost in costs),
        ended and all(cost.cpu is not None for cost in costs),
    )
    cpu, peaks = sum(cost.cpu or 0 for cost in costs), [cost.peak for cost in costs if cost.peak is not None]
    return {
        "task": task,
        "pool": pool,
        "runs": max(sum(count.started for count in counts), ended),
        "failed": sum(count.failed for count in counts) if len(counts) == len(reports) else None,
        "time": seconds if ended else None,
        "mean_time": seconds / ended if ended else None,
        "cpu": cpu if has_cpu else None,
        "mean_cpu": cpu / ended if has_cpu else None,
        "memory": round(sum(cost.growth for cost in costs) / samples) if samples else None,
        "samples": samples,
        "peak": sum(peaks) if peaks else None,
    }


def _notes(reports: Mapping[str, Report], rows: list[dict[str, Any]]) -> Iterator[str]:
    if not reports:
        yield "No worker node has reported in the last minute."
    if silent := sorted(name for name, report in reports.items() if report.costs is None):
        yield f"Not included, because of degraded mode: {list_names(silent)}."
    if rows:
        yield "Stopped nodes are left out. Killed and running tasks add no time or memory."
    counted = (item for report in reports.values() for item in report.tasks.items())
    if returned := sorted({name for name, counts in counted if counts.requeued or counts.rejected}):
        yield (
            f"The failed column omits the requeued or rejected calls of {list_names(returned)}, such as those"
            " whose process was killed. `failed list --dead` shows the calls that were given up."
        )
    pools = {row["pool"] for row in rows}
    if pools & _ALONE:
        yield "A thread or subprocess that a task leaves running adds its costs to later tasks."
    if grown := sorted(filter(_is_unexplained, rows), key=lambda row: -row["peak"]):
        yield (
            f"Memory/run does not explain the peak growth of {list_names([row['task'] for row in grown])}."
            " Such a task has loaded or cached something, or has a leak that the samples miss."
        )
    for pool in sorted(pools - _ALONE):
        if pool in _THREADS:
            cpu = "CPU time counts only a task's own thread, and is unknown for async tasks"
        else:
            cpu = "So is CPU time"
        yield f"Memory is unknown on {pool}, where tasks share a process. {cpu}."
    if any(row["pool"] in _ALONE and not row["samples"] for row in rows):
        yield (
            "Memory/run is unknown without a sample. That needs about four successful runs in one process,"
            " and a heap that is small enough to scan."
        )


def _is_unexplained(row: dict[str, Any]) -> bool:
    """Return whether the peak has grown by more than twice the amount that the samples predict."""
    return bool((row["peak"] or 0) > max(2 * (row["memory"] or 0) * row["runs"], PEAK_NOISE))


def shown(key: str, value: float | None) -> str:
    """Format the ``value`` of one of a row's `NUMBERS`."""
    if value is None:
        return "unknown"
    if noise := {"memory": GROWTH_NOISE, "peak": PEAK_NOISE}.get(key):
        sign, size = ("< ", noise) if value < noise else ("+", value)
        text = f"{size / _KIB:,.0f} KiB" if size < _KIB**2 else f"{size / _KIB**2:,.1f} MiB"
        return sign + text
    if key in {"runs", "failed", "samples"}:
        return f"{value:,}"
    if value < 1:
        return f"{value * 1000:.1f} ms"
    return f"{value:.1f} s" if value < _MINUTE else duration(round(value))
