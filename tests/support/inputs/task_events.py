"""Builds a task history from a list of events, without a broker."""

from __future__ import annotations

import time
from contextlib import closing
from typing import TYPE_CHECKING, Any

from clusterkit.runtime.monitor.history.queries import History
from clusterkit.runtime.monitor.history.writer import Event, Writer

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path


def event(kind: str, task_id: str, at: float | None = None, **fields: Any) -> Event:
    """Return the event `task-KIND`."""
    return {
        "type": f"task-{kind}",
        "uuid": task_id,
        "timestamp": at or time.time(),
        "hostname": "default@one",
    } | fields


def run(task_id: str, at: float, name: str = "shop.pay", args: str = "()", error: str = "") -> list[Event]:
    """Return the events of a task that was sent at ``at``, waited for 1 s and ran for 2 s."""
    end = event("succeeded", task_id, at + 3, runtime=2.0, result="'done'")
    return [
        event(
            "received", task_id, at + 0.5, name=name, args=args, kwargs="{}", queue="default", published=at
        ),
        event("started", task_id, at + 1),
        event("failed", task_id, at + 3, exception=error, traceback=f"Traceback\n{error}") if error else end,
    ]


def record(
    path: Path,
    events: Iterable[Event] = (),
    announced: Iterable[Event] = (),
    gaps: Iterable[tuple[float, float, str]] = (),
) -> History:
    """Add to the history in the file ``path``. It covers all its tasks, and does not lag for an hour."""
    writer = Writer(path)
    with closing(writer.database), writer.database:
        writer.record(events, announced)
        for gap in gaps:
            writer.add_gap(*gap)
        writer.database.execute(
            "UPDATE progress SET until = ?, since = (SELECT coalesce(min(updated), since) FROM tasks)",
            (time.time() + 3600,),
        )
    return History(path)
