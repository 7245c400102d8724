"""Combines the monitors' answers to one question about the task history."""

from collections import defaultdict
from dataclasses import dataclass
from datetime import datetime
from typing import Final, TypedDict, cast
lazy from collections.abc import Mapping, Sequence

from clusterkit.runtime.contract.task_listing import Description, Gap, ListedTask, Listing
from clusterkit.runtime.monitor import task_ids

#: What only a task's first events report. A monitor that has its last event may have missed those.
_CALL: Final = ("name", "queue", "args", "kwargs", "sent", "parent", "children")


class TaskPage(TypedDict):
    """The variables of one monitor's Task page."""

    task: Description
    last_event: float
    """A Unix time."""


@dataclass(frozen=True)
class Answer:
    """One monitor's answer to a search."""

    host: str
    listing: Listing
    gaps: list[Gap]
    """The gaps in the searched period."""

    @property
    def since(self) -> float:
        """The Unix time at which its history begins."""
        return _seconds(self.listing["history_since"])

    @property
    def missing(self) -> list[tuple[float, float]]:
        """The periods whose events it may lack."""
        return [(0, self.since), *((gap.since, gap.until) for gap in self.gaps)]


def merge_listings(answers: Sequence[Answer], filters: Mapping[str, str], limit: int) -> Listing:
    """Return the newest ``limit`` tasks of all ``answers``. Warn only of periods that no monitor has."""
    if len(answers) == 1:
        return answers[0].listing
    tasks = _tasks(answers, filters)
    fullest = max((answer.listing for answer in answers), key=lambda listing: listing["total"])
    is_cut = any(answer.listing["has_more"] for answer in answers)
    total = max(fullest["total"], len(tasks)) if is_cut else len(tasks)
    summary = fullest["summary"]
    if total != fullest["total"]:
        summary = f"{'At least ' if is_cut else ''}{total:,} {'task' if total == 1 else 'tasks'}."
    elif is_cut:
        summary += " That is one monitor's count, and others may have more."
    oldest = min(answers, key=lambda answer: answer.since)
    return {
        "tasks": tasks[:limit],
        "total": total,
        "summary": summary,
        "history_since": oldest.listing["history_since"],
        "warnings": [*(gap.warning for gap in _shared_gaps(answers, oldest.since)), *_warnings(answers)],
        "page": 1,
        "has_more": is_cut or len(tasks) > limit,
    }


def merge_tasks(pages: Sequence[TaskPage], task_id: str) -> Description:
    """Return the task of the Task page that has its latest event. Raise `BadInputError` for several ids."""
    whole = task_ids.expand(task_id, {page["task"]["id"] for page in pages} - {task_id})
    ranked = sorted(
        [page for page in pages if page["task"]["id"] == whole] or pages,
        key=lambda page: (
            page["last_event"],
            page["task"]["state"] != "UNKNOWN",
            len(page["task"]["attempts"]),
            sum(map(bool, page["task"].values())),
        ),
        reverse=True,
    )
    return _completed([page["task"] for page in ranked])


def _tasks(answers: Sequence[Answer], filters: Mapping[str, str]) -> list[ListedTask]:
    """Return the latest version of each listed task, newest first."""
    versions: dict[str, list[ListedTask]] = defaultdict(list)
    for answer in answers:
        for task in answer.listing["tasks"]:
            if not _has_moved_on(task, answers, filters):
                versions[task["id"]].append(task)
    for rows in versions.values():
        rows.sort(key=lambda row: (_seconds(row["time"]), not row["last_seen"]), reverse=True)
    tasks = [_completed(rows) for rows in versions.values()]
    return sorted(tasks, key=lambda task: _seconds(task["time"]), reverse=True)


def _has_moved_on(task: ListedTask, answers: Sequence[Answer], filters: Mapping[str, str]) -> bool:
    """Return whether a monitor has every event since an unknown ``task``'s last, and omits it from a view."""
    if not task["last_seen"] or not filters.get("state") or filters.get("until"):
        return False
    return any(
        all(until < _seconds(task["time"]) for _, until in answer.missing)
        and all(row["id"] != task["id"] for row in answer.listing["tasks"])
        for answer in answers
    )


def _completed[T: (ListedTask, Description)](versions: Sequence[T]) -> T:
    """Return the first of a task's ``versions``, with what only the others know of its call."""
    task: dict[str, object] = dict(versions[0])
    for other in versions[1:]:
        task |= {
            name: value for name, value in other.items() if name in _CALL and value and not task.get(name)
        }
    return cast("T", task)


def _shared_gaps(answers: Sequence[Answer], start: float) -> list[Gap]:
    """Return the parts of the gaps after ``start`` whose events no monitor has, oldest first."""
    gaps = [gap._replace(since=max(gap.since, start)) for answer in answers for gap in answer.gaps]
    for answer in answers:
        overlaps = (
            Gap(max(gap.since, since), min(gap.until, until), gap.reason)
            for gap in gaps
            for since, until in answer.missing
        )
        gaps = list({gap[:2]: gap for gap in overlaps if gap.since < gap.until}.values())
    return sorted(gaps)


def _warnings(answers: Sequence[Answer]) -> list[str]:
    """Return the warnings that are not about `Answer.gaps`. Name the monitor, unless all give a warning."""
    hosts: dict[str, list[str]] = defaultdict(list)
    for answer in answers:
        of_gaps = {gap.warning for gap in answer.gaps}
        for warning in answer.listing["warnings"]:
            if warning not in of_gaps:
                hosts[warning].append(answer.host)
    return [
        warning if len(names) == len(answers) else f"Flower on {', '.join(names)}: {warning}"
        for warning, names in hosts.items()
    ]


def _seconds(text: str) -> float:
    return datetime.fromisoformat(text).timestamp() if text else 0
