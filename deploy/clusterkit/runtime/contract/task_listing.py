"""What Flower's Tasks page answers to `clusterkit task search`. Times are in ISO 8601."""

from __future__ import annotations

from typing import TypedDict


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
