"""Print the results of the `clusterkit compare` benchmark as terminal tables."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from clusterkit.extras.compare.measurements import MEGABYTE
from clusterkit.ops.common.tables import new_table

if TYPE_CHECKING:
    from collections.abc import Callable

    from rich.console import Console

    from clusterkit.extras.compare.measurements import Compared, Comparison, Measurement

#: Column heading -> the function that formats its cell.
COLUMNS: Final[dict[str, Callable[[Compared, Measurement], str]]] = {
    "calls/s": lambda _, result: f"{result.rate:.1f}",
    "x plain": lambda compared, result: f"{compared.times(result):.2f}",
    "CPU ms": lambda _, result: f"{1000 * result.processor:.1f}",
    "servers ms": lambda _, result: f"{1000 * result.servers:.1f}" if result.celery else "",
    "MB": lambda _, result: f"{result.memory / MEGABYTE:.0f}",
}
LEGEND: Final = (
    "calls/s: median of the rounds, excluding pool start-up. CPU ms: user and system time per call in the"
    " caller and its workers. servers ms: the same in RabbitMQ and the result store. MB: peak memory of the"
    " caller and its workers (PSS, so shared pages count once)."
)


def cells(compared: Compared, result: Measurement) -> list[str]:
    """Return the table row of one system: its name, concurrency, measurements and correctness."""
    shown = [show(compared, result) if result.ran else "" for show in COLUMNS.values()]
    results = "equal" if not result.problem else "DIFFER" if result.ran else "failed"
    return [result.title, str(result.at_once), *shown, results]


HEAD: Final = ("system", "at once", *COLUMNS, "results")


def caption(compared: Compared) -> str:
    """Return a workload's title: its name, its number of calls and its description."""
    return f"{compared.work}: {compared.plain.calls} calls; {compared.what}"


def machine(comparison: Comparison) -> str:
    """Return one line with the date, the machine and the software versions of the benchmark."""
    when = time.strftime("%Y-%m-%d %H:%M", time.localtime(comparison.started))
    facts = [f"{name} {value}" for name, value in comparison.machine.items() if name != "processor"]
    cores = f"{comparison.cores} {'core' if comparison.cores == 1 else 'cores'}"
    rounds = f"median of {comparison.rounds} {'round' if comparison.rounds == 1 else 'rounds'}"
    return f"{when}; {cores} of {comparison.machine['processor']}; {', '.join(facts)}; {rounds}"


def show(comparison: Comparison, console: Console) -> None:
    """Print a table for each workload, then the legend, the summary and the machine's details."""
    for compared in comparison.works:
        table = new_table(caption(compared), *HEAD, right=("at once", *COLUMNS), whole=(HEAD[0],))
        for result in compared.measurements:
            style = "red" if result.problem else None
            table.add_row(*cells(compared, result), style=style)
        console.print(table)
        console.print()
    for sentence in (LEGEND, *comparison.reading):
        console.print(f"{sentence}\n", highlight=False, markup=False)
    console.print(machine(comparison), highlight=False, markup=False, style="dim")
