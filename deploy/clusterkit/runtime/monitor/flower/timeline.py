"""The entries of the Overview's "What happened" that are not in the task history."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, Literal, TypedDict

from clusterkit.runtime.contract.actions import Entry, Outcome
from clusterkit.runtime.monitor.catalogue import ENTRIES, Severity, activity, load, queues, workers
from clusterkit.runtime.monitor.catalogue.model import Area
from clusterkit.runtime.monitor.flower.incidents import CRASH, Incident

#: The labels of the remarks that are events. The others describe a lasting state, or the history has them.
_REMARKS: Final = {
    activity.queue_paused.id: "Pause",
    activity.node_without_heartbeat.id: "Outage",
    load.queue_falling_behind.id: "Backlog",
    queues.queue_may_have_stalled.id: "Backlog",
    workers.node_was_killed.id: "Outage",
    CRASH: "Crash",
}
_COLOURS: Final = {"Pause": "yellow", "Backlog": "yellow", "Outage": "red", "Crash": "red", "Problem": "red"}


class Row(TypedDict):
    """An incident or a repair. Times are Unix seconds."""

    kind: Literal["incident", "repair"]
    label: str
    colour: str
    time: float
    until: float | None
    """None while it goes on."""
    what: str


def of_incidents(incidents: Iterable[tuple[Incident, bool]]) -> Iterator[Row]:
    """Yield the events of `Incidents.since`."""
    for incident, goes_on in incidents:
        if label := _label(incident):
            until = None if goes_on else incident.until
            yield Row(
                kind="incident",
                label=label,
                colour=_COLOURS[label],
                time=incident.since,
                until=until,
                what=incident.what,
            )


def _label(incident: Incident) -> str:
    if incident.severity != Severity.PROBLEM:
        return _REMARKS.get(incident.id, "")
    entry = ENTRIES.get(incident.id)  # another release may have recorded it
    return "Outage" if entry and entry.area <= Area.WORKERS else "Problem"


def of_repairs(actions: Iterable[Entry], since: float) -> Iterator[Row]:
    """Yield the repairs among ``actions`` that began after ``since``. Only Audit says who ran them."""
    for action in actions:
        if action.verb == "repair" and action.started >= since and action.outcome is not Outcome.ALREADY:
            colour = "green" if action.outcome is Outcome.DONE else "yellow"
            what = action.message or f"clusterkit repair: {action.label}"
            until = None if action.seconds is None else action.started + action.seconds
            yield Row(
                kind="repair", label="Repair", colour=colour, time=action.started, until=until, what=what
            )
