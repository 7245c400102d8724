"""What Flower's Tasks page answers to `clusterkit task search`. Times as text are in ISO 8601."""

from __future__ import annotations

import time
from typing import NamedTuple, TypedDict


class Gap(NamedTuple):
    """A period whose events may be missing, in Unix seconds."""

    since: float
    until: float
    reason: str

    @property
    def warning(self) -> str:
        """The sentence that a `Listing` has for this gap."""
        since, until = (time.strftime("%Y-%m-%d %H:%M:%S", time.gmtime(moment)) for moment in self[:2])
        return f"Events from {since} to {until} UTC may be missing: {self.reason}."


class ListedTask(TypedDict):
    """One match. An unknown text is empty."""

    id: str
    name: str
    state: str
    label: str
    """The state as it is shown, such as DELAYED for PENDING."""
    last_seen: str
    """The last reported label, if the state is UNKNOWN."""
    queue: str
    node: str
    args: str
    kwargs: str
    result: str
    error: str
    time: str
    due: str | None
    seconds: float | None
    is_revocable: bool


class Listing(TypedDict):
    """One page of the matches."""

    tasks: list[ListedTask]
    total: int
    summary: str
    history_since: str
    """No later task of the chosen state was deleted. Earlier tasks, above all failures, may be listed too."""
    warnings: list[str]
    page: int
    has_more: bool
