"""The pieces of HTML that several templates share. Each function escapes its arguments."""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime
from html import escape
from typing import TYPE_CHECKING, Final

from clusterkit.runtime.contract.attempts import word
from clusterkit.runtime.monitor import task_info
from clusterkit.runtime.monitor.durations import duration
from clusterkit.runtime.monitor.queues.dead_message import readable
from clusterkit.runtime.remedies import Run

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from clusterkit.runtime.contract.task_listing import ListedTask
    from clusterkit.runtime.monitor.catalogue import Finding

#: Closes the notice around it. With `data-message="KEY"`, that notice stays closed in this tab.
CLOSE_BUTTON: Final = (
    '<button type="button" class="btn-close" aria-label="Close this message">&times;</button>'
)
#: Makes browsers load the style sheet and the scripts again after an upgrade.
_STARTED: Final = int(time.time())
#: A string, which may be cut off, or a bracket, a comma, a colon, or the text between those.
_PIECE: Final = re.compile(r"""(?s)(['"])(?:\\.?|(?!\1).)*\1?|[][(){},:]|[^][(){},:'"]+""")
#: The height of a sparkline's smallest bar, in percent.
_LOWEST: Final = 6
#: The lowest count that fills a sparkline's height, so that one task does not look like a backlog.
_FULL: Final = 10


def asset(name: str) -> str:
    """Return the URL of a file in `static/`."""
    return f"/kit/{name}?v={_STARTED}"


def badge(label: str, colour: str) -> str:
    """Return a label on the tint of ``colour``, which is red, yellow, green, blue or dim."""
    return f'<span class="kit-badge kit-{escape(colour)}">{escape(readable(label))}</span>'


def state(name: str, label: str = "", suffix: str = "") -> str:
    """Return the badge of a task's state, with its sign and the word for its ``label``."""
    symbol, colour = task_info.sign(name, label)
    return badge(f"{symbol} {word(label or name)}{suffix}", colour)


def cut(text: str, classes: str = "") -> str:
    """Return ``text`` as one line that may end in an ellipsis, with the whole text on hover."""
    shown = escape(readable(text))
    return f'<span class="kit-cut {escape(classes)}" title="{shown}">{shown}</span>'


def arguments(args: str, kwargs: str) -> str:
    """Return the reprs `(1,)` and `{'to': 'a'}` as `1, to="a"`. The template must escape it.

    They are not parsed as Python, because they may be cut off, or be any text that the sender has chosen.
    """
    positional = args[1:].removesuffix(")" if args[0] == "(" else "]") if args[:1] in {"(", "["} else args
    parts = ["".join(map(_double_quoted, _pieces(positional.removesuffix(",")))), kwargs]
    if kwargs.startswith("{"):
        parts[1] = _keywords(_pieces(kwargs[1:].removesuffix("}")))
    if parts[1] and not args:  # a producer that lacks the parameters' names announces no positional values
        parts[0] = "…"
    return ", ".join(filter(None, parts))


def _pieces(text: str) -> list[str]:
    return [match[0] for match in _PIECE.finditer(text)]


def _double_quoted(piece: str) -> str:
    return f'"{piece[1:-1]}"' if re.fullmatch(r"""'[^"'\\]*'""", piece) else piece


def _keywords(pieces: list[str]) -> str:
    depth, written = 0, list(map(_double_quoted, pieces))
    for index, piece in enumerate(pieces):
        if piece in {"(", "[", "{"}:
            depth += 1
        elif piece in {")", "]", "}"}:
            depth -= 1
        elif piece == ":" and index and not depth and written[index - 1][1:-1].isidentifier():
            written[index - 1 : index + 1] = written[index - 1][1:-1], "="
        elif index and written[index - 1] == "=":
            written[index] = written[index].lstrip(" ")
    return "".join(written)


def call(task: ListedTask, url: str) -> str:
    """Return a task's call as one line, with its name as a link to ``url``."""
    name = readable(task["name"]) or "Unknown name"
    module, dot, function = map(escape, name.rpartition("."))
    given = escape(readable(arguments(task["args"], task["kwargs"])))
    return (
        f'<div class="kit-call kit-cut" title="{escape(name)}({given})">'
        f'<a href="{escape(url)}" aria-label="{escape(name)}"><span class="kit-module">{module}{dot}</span>'
        f"<b>{function}</b></a><code>({given})</code></div>"
    )


def bar(segments: Iterable[tuple[str, float, float]]) -> str:
    """Return a horizontal bar. Each segment has a colour, and its start and width in percent."""
    shapes = "".join(
        f'<rect class="kit-{escape(colour)}" x="{start:.2f}%" width="{width:.2f}%" height="100%"/>'
        for colour, start, width in segments
    )
    return f'<svg class="kit-bar" aria-hidden="true">{shapes}</svg>'


def sparkline(what: str, **series: Sequence[int]) -> str:
    """Return a bar for each minute. The ``series`` are stacked, and each is named after its colour."""
    minutes = list(zip(*series.values(), strict=True))
    highest, shapes = max(map(sum, minutes), default=0), []
    for index, counts in enumerate(minutes):
        top = 100.0
        for colour, count in zip(series, counts, strict=True):
            if count:
                height = max(100 * count / max(highest, _FULL), _LOWEST)
                top = max(top - height, 0)
                place = f'x="{index}" y="{top:.0f}" width="0.75" height="{height:.0f}"'
                shapes.append(f'<rect class="kit-{colour}" {place}/>')
    title = f"{escape(what)} in each of the last {len(minutes)} minutes: at most {highest:,}"
    frame = f'viewBox="0 0 {len(minutes)} 100" preserveAspectRatio="none"'
    return f'<svg class="kit-spark" role="img" {frame}><title>{title}</title>{"".join(shapes)}</svg>'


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
        link += f' <span class="kit-muted" title="Commit {escape(readable(commit))}">{escape(subject)}</span>'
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
