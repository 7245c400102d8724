"""The command ``clusterkit task costs``."""

from __future__ import annotations

from typing import Annotated

import typer
from rich.text import Text

from clusterkit.ops.cli.console import print_json, print_line, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load_deployed
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER


def costs(
    sort: Annotated[
        str,
        typer.Option(
            help="Sort by task, runs, failed, time, mean_time, cpu, mean_cpu, memory, samples or peak."
        ),
    ] = "time",
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Show each task name's runs, time, CPU time and memory growth.

    Shows the table of Flower's Costs page, with totals since each worker node started. Nodes report every
    10 s. Memory/run is the heap memory that a run leaves allocated, averaged over a sample of the runs.
    Peak growth is the amount by which all runs have raised the memory that their processes hold between runs.

    \b
    Examples:
      clusterkit task costs --sort memory
      clusterkit task costs --json | jq '.tasks[] | {task, cpu}'
    """
    from clusterkit.ops.remote import session
    from clusterkit.runtime._queues.costs import NUMBERS, shown, table
    from clusterkit.runtime._queues.dead_message import readable
    from clusterkit.runtime.contract import counters

    with session.store(load_deployed(cluster, containers=True)) as store:
        report = table(counters.read(store), sort)
    if as_json:
        print_json(report)
        return
    title = "Costs since each worker node started"
    rows = new_table(title, "task", "pool", *NUMBERS.values(), right=(*NUMBERS.values(),), whole=("pool",))
    for task in report["tasks"]:
        names = (Text(readable(task[key])) for key in ("task", "pool"))
        rows.add_row(*names, *(shown(key, task[key]) for key in NUMBERS))
    stdout.print(rows)
    for note in report["notes"]:
        print_line(readable(note))
