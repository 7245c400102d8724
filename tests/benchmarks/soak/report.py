"""Print the tables and draw the plots of a soak run, finished or not, from its directory."""

from __future__ import annotations

import argparse
import itertools
import shutil
import textwrap
from collections import Counter, defaultdict
from html import escape
from pathlib import Path
from typing import Final

from rich.console import Console

from tests.benchmarks import report, sizing
from tests.benchmarks.soak.record import Record, Sample, Step

PICTURE: Final = "bench-soak.svg"
#: The size of a panel and of the plot inside it, in pixels.
_WIDTH, _HEIGHT, _PLOT_WIDTH, _PLOT_HEIGHT = 240, 120, 180, 70
_COLUMNS: Final = 4
_LEGEND_HEIGHT: Final = 44
_MARKED: Final = ("Backlog", "First release", "Second release", "Restart of the store")
#: The steps that the performance page shows. It also shows any step that has failed.
_PUBLISHED: Final = ("All tasks", *_MARKED, "Ledger", "History")
#: The table's columns, as shares of the finished tasks. The first three are between the two releases.
_SHARES: Final = (0.35, 0.55, 0.75, 1.0)

#: A panel's lines, by process id. A point is (seconds, value).
Lines = dict[int, list[tuple[float, float]]]


def publish(record: Record, *, write: bool) -> str:
    """Save the plots in ``record``, and return the tables. With ``write``, put a summary into the docs."""
    steps = record.steps()
    samples = record.samples()
    (record.directory / PICTURE).write_text(svg(samples, steps), encoding="utf-8")
    text = "\n\n".join([_steps(steps), _growth(samples), _cpu(samples)])
    if write:
        shutil.copy(record.directory / PICTURE, report.PAGE.parent / "images")
        picture = f"![Memory and open files of each process, and disk use, over time](images/{PICTURE})"
        published = [step for step in steps if step.name in _PUBLISHED or not step.passed]
        sizing.write("soak", "\n\n".join([_steps(published), _peaks(samples), picture]), record.machine())
    return text


def _peaks(samples: list[Sample]) -> str:
    memory, disk = [], []
    for title, values in _totals(samples).items():
        if title.endswith(": memory, MiB"):
            memory.append(f"{title.partition(':')[0]} {max(values):,.0f}")
        elif title.startswith("disk, "):
            disk.append(f"{title.removeprefix('disk, ').partition(':')[0]} {max(values):,.0f}")
    text = f"Peak memory in MiB: {', '.join(memory)}. Peak disk use in MiB: {', '.join(disk)}."
    return textwrap.fill(text, width=120, break_on_hyphens=False)


def _steps(steps: list[Step]) -> str:
    rows = [
        [step.name, f"{step.seconds:,.2f}", step.outcome if step.passed else f"**Failed:** {step.outcome}"]
        for step in sorted(steps, key=lambda step: step.at)
    ]
    return sizing.table(["Step", "Seconds", "Outcome"], rows)


def _values(sample: Sample) -> list[tuple[str, int, float]]:
    """Return (title, process id or 0, value) for everything that a sample has measured."""
    values = []
    for process in sorted(sample.processes, key=lambda process: process["service"]):
        values.append((f"{process['service']}: memory, MiB", process["pid"], process["memory"]))
        values.append((f"{process['service']}: open files", process["pid"], process["files"]))
    return values + [(f"disk, {name}: MiB", 0, size) for name, size in sample.disk.items()]


def _totals(samples: list[Sample]) -> dict[str, list[float]]:
    """Return each quantity's value in each sample, summed over a service's processes."""
    totals: dict[str, list[float]] = defaultdict(lambda: [0.0] * len(samples))
    for index, sample in enumerate(samples):
        for title, _, value in _values(sample):
            totals[title][index] += value
    return totals


def _growth(samples: list[Sample]) -> str:
    totals = _totals(samples)
    shown = [
        next(index for index, sample in enumerate(samples) if sample.finished >= share * samples[-1].finished)
        for share in (0, *_SHARES)
    ]
    rows = [
        [title, *(f"{values[index]:,.0f}" for index in shown), f"{max(values):,.0f}"]
        for title, values in totals.items()
    ]
    return sizing.table(
        ["Finished tasks", *(f"{samples[index].finished:,}" for index in shown), "Peak"], rows
    )


def _cpu_by_service(sample: Sample) -> dict[str, float]:
    seconds: dict[str, float] = defaultdict(float)
    for process in sample.processes:
        seconds[process["service"]] += process["cpu"]
    return seconds


def _cpu(samples: list[Sample]) -> str:
    used: dict[str, float] = defaultdict(float)
    for before, now in itertools.pairwise(map(_cpu_by_service, samples)):
        for service, seconds in now.items():
            # The sum falls when a service is replaced, so that interval is left out.
            used[service] += max(seconds - before.get(service, 0), 0)
    ranked = {"all": sum(used.values()), **dict(Counter(used).most_common())}
    cells = [f"{1_000 * seconds / max(samples[-1].finished, 1):.2f}" for seconds in ranked.values()]
    return sizing.table(["Processes", *ranked], [["CPU ms per task", *cells]])


def svg(samples: list[Sample], steps: list[Step]) -> str:
    """Return a picture with a panel for each service and quantity, and a line for each process."""
    panels: dict[str, Lines] = defaultdict(lambda: defaultdict(list))
    for sample in samples:
        tasks = [
            ("finished tasks, thousands", 0, sample.finished / 1_000),
            ("unfinished tasks, thousands", 0, max(sample.sent - sample.finished, 0) / 1_000),
        ]
        for title, pid, value in tasks + _values(sample):
            panels[title][pid].append((sample.at, value))
    marked = [step for step in steps if step.name in _MARKED]
    parts = [
        '<rect width="100%" height="100%" fill="white"/>',
        '<text x="8" y="16">Each line is one process. Memory is the resident set size.</text>',
        f'<text x="8" y="32">Shaded, in order: {", ".join(step.name.lower() for step in marked)}.</text>',
    ]
    for index, (title, lines) in enumerate(panels.items()):
        row, column = divmod(index, _COLUMNS)
        position = f"{column * _WIDTH + 48} {row * _HEIGHT + _LEGEND_HEIGHT + 24}"
        parts.append(
            f'<g transform="translate({position})">{_panel(title, lines, marked, samples[-1].at)}</g>'
        )
    height = _LEGEND_HEIGHT + _HEIGHT * len(range(0, len(panels), _COLUMNS))
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_COLUMNS * _WIDTH} {height}" fill="#24292f"'
        f' font-family="system-ui,sans-serif" font-size="11">{"".join(parts)}</svg>\n'
    )


def _panel(title: str, lines: Lines, marked: list[Step], duration: float) -> str:
    top = max(1, *(value for line in lines.values() for _, value in line))
    scale = _PLOT_WIDTH / duration
    parts = [
        f'<rect x="{step.at * scale:.1f}" width="{step.seconds * scale:.1f}" height="{_PLOT_HEIGHT}"'
        ' fill="#f6e3b4" stroke="white" stroke-width="0.5"/>'
        for step in marked
    ]
    parts += [
        f'<text y="-8" font-weight="600">{escape(title)}</text>',
        f'<path d="M0 0V{_PLOT_HEIGHT}H{_PLOT_WIDTH}" fill="none" stroke="#8c959f"/>',
        f'<text x="-4" y="4" text-anchor="end">{top:,.0f}</text>',
        f'<text x="-4" y="{_PLOT_HEIGHT}" text-anchor="end">0</text>',
        f'<text x="{_PLOT_WIDTH}" y="{_PLOT_HEIGHT + 13}" text-anchor="end">{duration / 60:.1f} min</text>',
    ]
    for line in lines.values():
        points = dict.fromkeys(
            f"{at * scale:.0f},{_PLOT_HEIGHT * (1 - value / top):.0f}" for at, value in line
        )
        parts.append(f'<path d="M{" ".join(points)}h1" fill="none" stroke="#0969da"/>')
    return "".join(parts)


def main() -> None:
    """Report on a saved run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="the run's directory in .cluster/")
    parser.add_argument("--write", action="store_true", help="update docs/performance.md and its picture")
    options = parser.parse_args()
    record = Record(options.directory)
    if not (record.directory / "samples.jsonl").is_file() or not record.samples():
        parser.error(f"{record.directory} has no samples; name a directory such as .cluster/DATE-TIME-soak")
    Console().out(publish(record, write=options.write), highlight=False)


if __name__ == "__main__":
    main()
