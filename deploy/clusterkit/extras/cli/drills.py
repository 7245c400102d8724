"""The command ``clusterkit drill``, which injects faults into a cluster and checks that no task is lost."""

import secrets
from pathlib import Path
from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_json, print_line, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.extras.drills import outcome, runs, tables
lazy from clusterkit.extras.drills.drill import Plan
lazy from clusterkit.extras.drills.faults import Fault


@locking
def drill(
    name: Annotated[str, typer.Argument(metavar="DRILL", help="A drill's name, all, or random.")] = "all",
    cluster: ClusterName = DEFAULT_CLUSTER,
    tasks: Annotated[int, typer.Option(min=1, help="Minimum number of tasks per drill.")] = 10_000,
    rate: Annotated[float, typer.Option(min=1, help="Tasks to send per second.")] = 200.0,
    seed: Annotated[int | None, typer.Option(help="Seed for choosing targets and random drills.")] = None,
    bulk: Annotated[bool, typer.Option("--bulk", help="Send the tasks with submit_many.")] = False,
    list_only: Annotated[
        bool, typer.Option("--list", help="List the drills instead of running one.")
    ] = False,
    table: Annotated[
        list[Path] | None,
        typer.Option(metavar="DIRECTORY", help="Print a past run as Markdown, or two runs side by side."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Inject a fault under load and count lost and duplicated tasks.

    Requires `drills: true` in the inventory. The fault is undone afterwards. Exits with 7 if a task is lost
    or the cluster does not recover.

    \b
    Examples:
      clusterkit drill --list --cluster lab
      clusterkit drill worker-killed --cluster lab
      clusterkit drill all --cluster lab --tasks 2000 --rate 50
      clusterkit drill random --cluster lab --seed 42   # same faults and targets each time
      clusterkit drill --table .cluster/lab/drills/20260102-030405-all
    """
    if table:
        if name != "all":
            raise BadInputError(
                f"unexpected argument {name!r} after --table",
                next_step="to compare two runs, repeat --table: --table DIR1 --table DIR2",
            )
        typer.echo(tables.markdown([outcome.read(path) for path in table]), nl=False)
        return
    if list_only:
        _list(cluster, as_json=as_json)
        return
    loaded = load(cluster)
    runs.refuse_unless_marked(loaded)
    loaded = load_deployed(cluster)
    plan = Plan(tasks, rate, secrets.randbelow(10_000) if seed is None else seed, bulk)
    run, directory = runs.run(loaded, name, plan, stderr)
    if as_json:
        print_json({**run.to_json(), "report": str(directory / "report.html")})
    else:
        tables.show(run, stdout)
        print_line(f"report: {directory / 'report.html'}")
    if not run.passed:
        raise ClusterUnhealthyError(
            f"failed drills: {', '.join(run.failures)}", next_step=f"see {directory / 'report.html'}"
        )


def _list(cluster: str, *, as_json: bool) -> None:
    loaded = load(cluster)
    impossible = runs.obstacles(loaded)
    if as_json:
        print_json(
            [
                {
                    "name": fault.title,
                    "does": fault.value.does,
                    "sees": fault.value.sees,
                    "obstacle": impossible.get(fault, ""),
                }
                for fault in Fault
            ]
        )
        return
    table = new_table("", "drill", "fault", "expected result", whole=("drill",))
    for fault in Fault:
        why = impossible.get(fault)
        sees = f"[yellow]not possible here: {why}[/]" if why else fault.value.sees
        table.add_row(fault.title, fault.value.does, sees)
    stdout.print(table)
    if not loaded.drills:
        stdout.print(f"\ncluster {loaded.name} does not allow drills: set drills: true in its inventory")
