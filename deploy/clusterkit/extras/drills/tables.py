"""Format drill results as a terminal table, or as a Markdown table that can compare two runs."""

from typing import Final
lazy from collections.abc import Callable

from rich.console import Console
from rich.markup import escape
from rich.table import Table

lazy from clusterkit.extras.drills.outcome import Outcome, Run

_NOTHING: Final = "-"
#: Characters of the widest table on a terminal.
_WIDTH: Final = 225


def _errors(outcome: Outcome) -> str:
    account = outcome.ledger
    names = ", ".join(f"{count} {name}" for name, count in account.errors.items())
    ran = f" ({account.refused_but_ran} ran)" if account.refused_but_ran else ""
    return f"{names}{ran}" if names else _NOTHING


def _lost(outcome: Outcome) -> str:
    account = outcome.ledger
    return f"{len(account.lost)} ({account.waiting} may wait)" if account.waiting else str(len(account.lost))


def _with_ran(count: int, ran: int) -> str:
    return f"{count} ({ran} ran)" if count else _NOTHING


def _delays(outcome: Outcome) -> str:
    during = outcome.ledger.delays["during"]
    part = during if during.count else outcome.ledger.delays["after"]
    return f"{part.p50:.2f} / {part.p95:.2f} / {part.longest:.1f}" if part.count else _NOTHING


def _healthy(outcome: Outcome) -> str:
    return "no" if outcome.healthy is None else f"{outcome.healthy:.0f}"


def _count(number: int) -> str:
    return str(number) if number else _NOTHING


COLUMNS: Final[frozendict[str, Callable[[Outcome], str]]] = frozendict(
    {
        "sent": lambda outcome: str(outcome.ledger.sent),
        "confirmed": lambda outcome: str(outcome.ledger.confirmed),
        "ran once": lambda outcome: str(outcome.ledger.once),
        "lost": _lost,
        "started twice": lambda outcome: _count(outcome.ledger.started_again),
        "done twice": lambda outcome: _count(outcome.ledger.completed_again),
        "dead letters": lambda outcome: _count(len(outcome.ledger.dead)),
        "revoked": lambda outcome: _with_ran(outcome.ledger.revoked, outcome.ledger.revoked_but_ran),
        "unknown": lambda outcome: _with_ran(outcome.ledger.unknown, outcome.ledger.unknown_but_ran),
        "producer's errors": _errors,
        "no result": lambda outcome: _count(outcome.ledger.results_missing),
        "wrong result": lambda outcome: str(outcome.ledger.results_wrong),
        "delay p50 / p95 / max, s": _delays,
        "recovery, s": lambda outcome: f"{outcome.ledger.recovery:.0f}",
        "healthy, s": _healthy,
    }
)
#: The color of a column that is not 0. A missing result is less severe than a lost task.
_COLORS: Final = frozendict({"lost": "bold red", "wrong result": "bold red", "no result": "yellow"})


def show(run: Run, console: Console) -> None:
    """Print a table with one row for each drill in ``run``, followed by problems and skipped drills."""
    table = Table(
        title=f"Drills on {run.cluster}: {caption(run)}",
        title_justify="left",
        title_style="bold",
        header_style="dim",
        box=None,
        pad_edge=False,
    )
    table.add_column("fault", no_wrap=True)
    for name in COLUMNS:
        table.add_column(name, no_wrap=True, justify="left" if name == "producer's errors" else "right")
    for outcome in run.outcomes:
        cells = [_colored(name, cell(outcome)) for name, cell in COLUMNS.items()]
        table.add_row(f"[{'green' if outcome.passed else 'red'}]{outcome.fault}[/]", *cells)
    # Never wrap: a log has no width limit.
    Console(file=console.file, width=max(console.width, _WIDTH)).print(table)
    for outcome in run.outcomes:
        if outcome.beats:
            console.print(f"[bold]{outcome.fault}[/]: {outcome.beats}", highlight=False, soft_wrap=True)
        for problem in outcome.problems:
            _line(console, "[red]problem[/]", outcome.fault, problem)
    for name, why in run.failed.items():
        _line(console, "[red]not done[/]", name, why)
    for name in run.missing:
        _line(console, "[red]not done[/]", name, "the run stopped early")
    for name, why in run.skipped.items():
        _line(console, "[dim]skipped[/]", name, why)


def _line(console: Console, what: str, fault: str, why: str) -> None:
    console.print(f"{what} {fault}: {escape(why)}", highlight=False, soft_wrap=True)


def _colored(name: str, text: str) -> str:
    if name not in _COLORS or text == _NOTHING:
        return text
    return f"[green]{text}[/]" if text == "0" else f"[{_COLORS[name]}]{text}[/]"


def markdown(runs: list[Run]) -> str:
    """Return drill results as a Markdown table. If ``runs`` has two runs, they are shown side by side."""
    return _single(runs[0]) if len(runs) == 1 else _beside(runs)


def _single(run: Run) -> str:
    rows = [[outcome.fault, *(cell(outcome) for cell in COLUMNS.values())] for outcome in run.outcomes]
    lines = [caption(run), "", *_rows(["fault", *COLUMNS], rows)]
    lines += [f"\n{outcome.fault}: {outcome.beats}." for outcome in run.outcomes if outcome.beats]
    return "\n".join(lines) + "\n"


#: The columns of a comparison.
_COMPARED: Final = ("lost", "done twice", "dead letters", "no result", "producer's errors")


def _beside(runs: list[Run]) -> str:
    by_fault = [{outcome.fault: outcome for outcome in run.outcomes} for run in runs]
    names = [name for name in by_fault[0] if all(name in each for each in by_fault)]
    same = len({run.settings for run in runs}) == 1
    labels = [run.cluster if same else run.settings for run in runs]
    header = ["fault", *(f"{name}: {label}" for name in _COMPARED for label in labels)]
    rows = [
        [name, *(COLUMNS[column](each[name]) for column in _COMPARED for each in by_fault)] for name in names
    ]
    return "\n".join([*(caption(run) for run in runs), "", *_rows(header, rows)]) + "\n"


def caption(run: Run) -> str:
    """Return a one-line table caption: the Celery settings, task count, rate, seed and hosts of ``run``."""
    how = " in bulk" if run.bulk else ""
    return (
        f"{run.settings}: {run.tasks} tasks a drill{how} at {run.rate:g} a second, seed {run.seed};"
        f" {run.machine}."
    )


def _rows(header: list[str], rows: list[list[str]]) -> list[str]:
    line = "| {} |".format
    return [line(" | ".join(cells)) for cells in (header, ["---"] * len(header), *rows)]
