"""The pieces of HTML that several templates share. Each function escapes its arguments."""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime
from html import escape
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.remedies import Run

if TYPE_CHECKING:
    from clusterkit.runtime.monitor.catalogue import Finding

#: Closes the `.kit-message` around it. With `data-message="KEY"`, that message stays closed in this tab.
CLOSE_BUTTON: Final = '<button type="button" class="btn-close" aria-label="Close this message"></button>'


def exact(moment: float | str | None) -> str:
    """Return a Unix time in UTC, or ISO 8601 in its own zone. `kit.js` can make it local."""
    at = _parse(moment)
    return f'<time datetime="{at.isoformat(timespec="seconds")}">{_written(at)}</time>' if at else ""


def when(moment: float | str | None) -> str:
    """Return `5m ago` or `in 5m`, with the `exact` time on hover. `kit.js` keeps the age up to date."""
    if not (at := _parse(moment)):
        return ""
    age = round(time.time() - at.timestamp())
    words = f"in {duration(-age)}" if age < 0 else f"{duration(age)} ago"
    attributes = f'datetime="{at.isoformat(timespec="seconds")}" title="{_written(at)}" data-age="{age}"'
    return f"<time {attributes}>{words}</time>"


def release(name: str, url: str, commit: str) -> str:
    """Return a link to ``url`` for a release, and the subject of its ``commit`` (a hash and a subject)."""
    link = f'<a href="{escape(url)}">{escape(readable(name))}</a>'
    if subject := readable(commit).partition(" ")[2]:
        link += (
            f' <span class="kit-subject" title="Commit {escape(readable(commit))}">{escape(subject)}</span>'
        )
    return link


def sentence(text: str) -> str:
    """Return the text of a finding with a capital and a full stop. The template must escape it."""
    first = text[:1] if text.startswith("clusterkit ") else text[:1].upper()  # a command may be copied
    return readable(f"{first}{text[1:].removesuffix('.')}.")


def advice(finding: Finding) -> str:
    """Return the remedy of ``finding``, with its commands as code."""
    unknown = "the cause is unknown; " if finding.entry.is_symptom else ""
    remedy = (
        finding.remedy.worded()
        if isinstance(finding.remedy, Run) and not finding.remedy.before
        else finding.remedy
    )
    return re.sub("`([^`]+)`", r"<code>\1</code>", escape(sentence(f"{unknown}{remedy}")))


def _parse(moment: float | str | None) -> datetime | None:
    if moment is None:
        return None
    try:
        return (
            datetime.fromisoformat(moment) if isinstance(moment, str) else datetime.fromtimestamp(moment, UTC)
        )
    except (TypeError, ValueError, OverflowError):  # a damaged entry of the result store
        return None


def _written(at: datetime) -> str:
    return f"{at:%Y-%m-%d %H:%M:%S %Z}"
