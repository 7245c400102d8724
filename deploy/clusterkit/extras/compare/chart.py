"""Draw throughput, CPU time per call and memory as a self-contained SVG, for light and dark themes."""

from __future__ import annotations

import textwrap
from html import escape
from typing import TYPE_CHECKING, Final

from clusterkit.extras.compare import tables
from clusterkit.extras.compare.measurements import MEGABYTE
from clusterkit.extras.compare.variants import PLAIN

if TYPE_CHECKING:
    from collections.abc import Callable

    from clusterkit.extras.compare.measurements import Compared, Comparison, Measurement

_WIDTH, _NAMES, _GAP, _VALUE = 960, 150, 14, 84
_ROW, _BAR, _HEAD, _FOOT = 19, 13, 50, 18
_TOP: Final = 10
_LEGEND: Final = (
    "grey: the plain loop; blue: local pools; green: Celery's pools; line: slowest to fastest round"
)

#: Per panel: the title, the value of a bar, its pale part, and the number format.
_PANELS: Final[
    tuple[tuple[str, Callable[[Measurement], float], Callable[[Measurement], float], str], ...]
] = (
    ("calls per second", lambda result: result.rate, lambda _: 0.0, "{:.1f}"),
    (
        "CPU ms per call (pale: broker, results)",
        lambda result: 1000 * (result.processor + result.servers),
        lambda result: 1000 * result.servers,
        "{:.1f}",
    ),
    ("memory MB", lambda result: result.memory / MEGABYTE, lambda _: 0.0, "{:.0f}"),
)
_PANEL_WIDTH: Final = (_WIDTH - _NAMES) / len(_PANELS)
_STYLE: Final = """
.cmp { --ground:#fff; --ink:#1b1f24; --soft:#59636e; --line:#d6dbe1; --plain:#8b949e; --local:#0b63ce;
       --celery:#1a7f37; --bad:#c62828; font:12px system-ui,sans-serif }
@media (prefers-color-scheme: dark) { .cmp { --ground:#0f1318; --ink:#e4e8ed; --soft:#98a3af; --line:#2c343d;
       --plain:#8b949e; --local:#6cb2ff; --celery:#4ac26b; --bad:#ff7b72 } }
.cmp .ground { fill:var(--ground) } .cmp text { fill:var(--soft) } .cmp .name, .cmp .title { fill:var(--ink) }
.cmp .title { font-size:14px; font-weight:600 } .cmp .bad { fill:var(--bad) }
.cmp .plain { fill:var(--plain) } .cmp .local { fill:var(--local) } .cmp .celery { fill:var(--celery) }
.cmp .servers { fill:var(--ground); fill-opacity:.55 } .cmp .one { stroke:var(--ink); stroke-dasharray:2 3 }
.cmp .spread { stroke:var(--ink) }
"""


def svg(comparison: Comparison) -> str:
    """Return the bar chart of `comparison` as SVG."""
    parts, top = [], _TOP
    for compared in comparison.works:
        parts.append(_work(compared, top))
        top += _HEAD + _ROW * len(compared.measurements) + _FOOT
    busy = [work.work for work in comparison.works if not work.quiet]
    warning = f"; the machine was busy: do not compare the rates of {', '.join(busy)}" if busy else ""
    for line in (_LEGEND, *textwrap.wrap(tables.machine(comparison) + warning, 150, break_on_hyphens=False)):
        parts.append(f'<text x="4" y="{top + 4}">{escape(line)}</text>')
        top += 15
    works = ", ".join(compared.work for compared in comparison.works)
    label = f"{works} under each system: calls per second, CPU time per call, memory"
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" class="cmp" viewBox="0 0 {_WIDTH} {top + 4}" role="img"'
        f' aria-label="{escape(label)}"><style>{_STYLE}</style>'
        f'<rect class="ground" width="{_WIDTH}" height="{top + 4}"/>{"".join(parts)}</svg>\n'
    )


def _work(compared: Compared, top: int) -> str:
    parts = [f'<text class="title" x="4" y="{top + 14}">{escape(tables.caption(compared))}</text>']
    first = top + _HEAD
    for row, result in enumerate(compared.measurements):
        y = first + row * _ROW + _BAR - 2
        name = f"{result.title} x{result.at_once}"
        parts.append(f'<text class="name" x="{_NAMES - 8}" y="{y}" text-anchor="end">{escape(name)}</text>')
        if result.problem:
            text = escape(result.problem[:60])
            parts.append(f'<text class="bad" x="{_NAMES + _PANEL_WIDTH}" y="{y}">{text}</text>')
    parts += [_panel(compared, number, first) for number in range(len(_PANELS))]
    return "".join(parts)


def _panel(compared: Compared, number: int, first: int) -> str:
    title, value, part, form = _PANELS[number]
    left = _NAMES + number * _PANEL_WIDTH
    max_width = _PANEL_WIDTH - _GAP - _VALUE
    largest = max((value(result) for result in compared.ran), default=0.0) or 1.0
    if not number:
        largest = max((max(result.rates) for result in compared.ran), default=1.0)
    parts = [f'<text x="{left:.1f}" y="{first - 10}">{title}</text>']
    for row, result in enumerate(compared.measurements):
        if not result.ran or result.problem:
            continue
        y, width = first + row * _ROW, value(result) / largest * max_width
        pale = part(result) / largest * max_width
        parts.append(
            f'<rect class="{_colour(result)}" x="{left:.1f}" y="{y}" width="{width:.1f}" height="{_BAR}"/>'
        )
        if pale:
            x = left + width - pale
            parts.append(f'<rect class="servers" x="{x:.1f}" y="{y}" width="{pale:.1f}" height="{_BAR}"/>')
        text = form.format(value(result))
        if not number:
            text = f"{text} ({compared.times(result):.1f}x)"
            start, width = (rate / largest * max_width for rate in (min(result.rates), max(result.rates)))
            parts.append(f'<path class="spread" d="M{left + start:.1f} {y + _BAR / 2}H{left + width:.1f}"/>')
        parts.append(f'<text x="{left + width + 4:.1f}" y="{y + _BAR - 2}">{text}</text>')
    if not number:  # mark the rate of the plain loop
        x = left + value(compared.plain) / largest * max_width
        bottom = first + _ROW * len(compared.measurements) - 4
        parts.append(f'<line class="one" x1="{x:.1f}" x2="{x:.1f}" y1="{first - 4}" y2="{bottom}"/>')
    return "".join(parts)


def _colour(result: Measurement) -> str:
    if result.celery:
        return "celery"
    return "plain" if result.variant == PLAIN else "local"
