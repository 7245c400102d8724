"""Draw the gain by size of call, then throughput, CPU time and memory, as SVG for light and dark themes."""

import math
import textwrap
from html import escape
from typing import Final
lazy from collections.abc import Callable

from clusterkit.extras.compare import tables
from clusterkit.extras.compare.measurements import MEGABYTE, Compared, Comparison, Measurement
from clusterkit.extras.compare.variants import PLAIN

_WIDTH, _NAMES, _GAP, _VALUE = 960, 150, 14, 84
_ROW, _BAR, _HEAD, _FOOT = 19, 13, 50, 18
_TOP: Final = 10
#: The size of the plot of the gain.
_PLOT_WIDTH, _PLOT_HEIGHT = 500, 200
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
.cmp .spread { stroke:var(--ink) } .cmp .grid { stroke:var(--line) }
.cmp .gain path { fill:none; stroke:var(--local) } .cmp .gain.celery path { stroke:var(--celery) }
.cmp .gain text { fill:inherit }
"""


def svg(comparison: Comparison) -> str:
    """Return the charts of `comparison` as SVG."""
    parts, top = [], _TOP
    sizes = [compared for compared in comparison.works if compared.limit == "cpu"]
    if len(sizes) > 1:
        parts.append(_gains(sizes, top))
        top += _PLOT_HEIGHT + 2 * _HEAD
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


def _gains(sizes: list[Compared], top: int) -> str:
    """Plot each system's rate, as a multiple of the plain loop's, against the time of one call."""
    by_name = [{result.variant: result for result in size.ran if not result.problem} for size in sizes]
    names = [name for name in by_name[0] if name != PLAIN and all(name in results for results in by_name)]
    lines = [[(size, results[name]) for size, results in zip(sizes, by_name, strict=True)] for name in names]
    highest = max([2.0, *(result.spread(size.plain)[1] for line in lines for size, result in line)])
    bottom, right = top + _HEAD - 14 + _PLOT_HEIGHT, _NAMES + _PLOT_WIDTH

    def x(size: Compared) -> float:
        first = sizes[0].plain.rate
        share = math.log(first / size.plain.rate) / math.log(first / sizes[-1].plain.rate)
        return round(_NAMES + 20 + share * (_PLOT_WIDTH - 60), 1)

    def y(times: float) -> float:
        return round(bottom - times / highest * _PLOT_HEIGHT, 1)

    title = "CPU-bound calls: the rate as a multiple of the plain loop's, by the time of one call (log scale)"
    parts = [f'<text class="title" x="4" y="{top + 14}">{title}</text>']
    for tick in {0, 1, *range(0, int(highest) + 1, math.ceil(highest / 8))}:
        style, label = ("one", "plain loop: 1x") if tick == 1 else ("grid", f"{tick}x")
        parts.append(f'<path class="{style}" d="M{_NAMES} {y(tick)}H{right}"/>')
        parts.append(f'<text x="{_NAMES - 8}" y="{y(tick) + 4}" text-anchor="end">{label}</text>')
    for size in sizes:
        label = f"{1000 / size.plain.rate:.0f} ms"
        parts.append(f'<text x="{x(size)}" y="{bottom + 18}" text-anchor="middle">{label}</text>')
    for row, line in enumerate(lines):
        system, key = line[0][1], top + _HEAD + row * _ROW
        dashes = "6 4" if system.variant == "ppft" else "none"
        points = " ".join(f"{x(size)} {y(size.times(result))}" for size, result in line)
        spreads = "".join(  # side by side, so that they do not hide each other
            "M{} {}V{}".format(x(size) + 3 * (row - 1), *map(y, result.spread(size.plain)))
            for size, result in line
        )
        gains = ", ".join(f"{size.times(result):.1f}x" for size, result in line)
        parts.append(
            f'<g class="gain {_colour(system)}"><path d="{spreads}"/>'
            f'<path d="M{points}M{right + 16} {key}h28" stroke-width="2.5" stroke-dasharray="{dashes}"/>'
            f'<text x="{right + 52}" y="{key + 4}">{escape(system.title)}: {gains}</text></g>'
        )
    return "".join(parts)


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
