"""Print the results of the `clusterkit compare` benchmark as terminal tables."""

import time
from typing import Final
lazy from collections.abc import Callable

lazy from rich.console import Console

from clusterkit.extras.compare import summary
from clusterkit.extras.compare.measurements import MEGABYTE, Compared, Comparison, Measurement
from clusterkit.ops.common.tables import new_table

#: Column heading -> the function that formats its cell.
COLUMNS: Final[frozendict[str, Callable[[Compared, Measurement], str]]] = frozendict(
    {
        "calls/s": lambda _, result: f"{result.rate:.1f}",
        "spread": lambda _, result: _span(min(result.rates), max(result.rates)),
        "x plain": lambda compared, result: f"{compared.times(result):.1f}",
        "CPU ms": lambda _, result: f"{1000 * result.processor:.1f}",
        "servers": lambda _, result: f"{1000 * result.servers:.1f}" if result.celery else "",
        "MB": lambda _, result: f"{result.memory / MEGABYTE:.0f}",
    }
)
LEGEND: Final = (
    "calls/s: median of the rounds, excluding pool start-up. spread: the slowest and the fastest round."
    " CPU ms: user and system time per call in the caller and its workers. servers: the same in RabbitMQ and"
    " the result store. MB: peak memory of the caller and its workers (PSS, so shared pages count once)."
)


def _span(lowest: float, highest: float) -> str:
    digits = 1 if lowest < 10 else 0  # noqa: PLR2004 - two significant digits keep the table narrow
    return f"{lowest:.{digits}f}-{highest:.{digits}f}"


def cells(compared: Compared, result: Measurement) -> list[str]:
    """Return the table row of one system: its name, concurrency, measurements and correctness."""
    shown = [show(compared, result) if result.ran else "" for show in COLUMNS.values()]
    results = "equal" if not result.problem else "DIFFER" if result.ran else "failed"
    return [result.title, str(result.at_once), *shown, results]


HEAD: Final = ("system", "at once", *COLUMNS, "result")


def caption(compared: Compared) -> str:
    """Return a workload's title: its name, its number of calls and its description."""
    counts = sorted(result.calls for result in compared.measurements)
    calls = counts[0] if counts[0] == counts[-1] else f"{counts[0]} to {counts[-1]}"
    return f"{compared.work}: {calls} calls; {compared.what}"


def machine(comparison: Comparison) -> str:
    """Return one line with the date, the machine and the software versions of the benchmark."""
    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(comparison.started))
    facts = [f"{name} {value}" for name, value in comparison.machine.items() if name != "processor"]
    cores = f"{comparison.cores} {'core' if comparison.cores == 1 else 'cores'}"
    rounds = f"median of {comparison.rounds} {'round' if comparison.rounds == 1 else 'rounds'}"
    return f"{when}; {cores} of {comparison.machine['processor']}; {', '.join(facts)}; {rounds}"


def show(compared: Compared, console: Console) -> None:
    """Print the table of one workload, and the conclusions from it."""
    table = new_table(caption(compared), *HEAD, right=("at once", *COLUMNS), whole=(HEAD[0],))
    for result in compared.measurements:
        table.add_row(*cells(compared, result), style="red" if result.problem else None)
    console.print(table)
    console.print("", *summary.sentences(compared), "", sep="\n", highlight=False, markup=False)


def show_legend(comparison: Comparison, console: Console) -> None:
    """Print the meaning of the columns, and the machine's details."""
    console.print(LEGEND, machine(comparison), sep="\n", highlight=False, markup=False, style="dim")
