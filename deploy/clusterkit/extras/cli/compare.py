"""The command ``clusterkit compare``, which benchmarks Celery's pools against threads and processes."""

import json
import re
import shutil
from importlib.util import find_spec
from typing import Annotated

import typer

from clusterkit.extras.compare import Selection
from clusterkit.ops.cli.console import print_json, print_line, stderr, stdout
from clusterkit.ops.cli.options import ROOT, Json, OwnClusterName, load
from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import ComparisonError, PreflightError
lazy from clusterkit.extras.compare import report, runs, tables


def compare(
    function: Annotated[
        str,
        typer.Argument(metavar="TASK", help="Your own function to run, as module:function."),
    ] = "",
    arguments: Annotated[
        str,
        typer.Option("--args", metavar="JSON", help="Arguments: one list for all calls, or a list of lists."),
    ] = "[]",
    work: Annotated[Selection, typer.Option(help="Built-in workload to run.")] = "all",
    only: Annotated[list[str] | None, typer.Option(help="Run only these systems (comma-separated).")] = None,
    calls: Annotated[
        int | None,
        typer.Option("-n", "--calls", min=1, help="Calls per round. Default: sized to this machine."),
    ] = None,
    repeats: Annotated[int, typer.Option(min=1, help="Number of rounds; the median is shown.")] = 3,
    concurrency: Annotated[
        int | None, typer.Option(min=1, help="Concurrent calls. Default: each pool's `auto` value.")
    ] = None,
    keep: Annotated[bool, typer.Option("--keep", help="Leave the cluster running.")] = False,
    cluster: OwnClusterName = "compare",
    as_json: Json = False,
) -> None:
    """Benchmark ten ways to run a workload, such as Celery's pools.

    The systems are plain (a loop), threading, multiprocessing, ppft, and the Celery pools prefork, threads,
    asyncio, gevent, eventlet and solo. The CPU-bound workload runs with calls of 5, 50 and 500 ms. The pools
    run on a separate local cluster, which is stopped afterwards. Writes a report to
    .cluster/compare/compare/. Exits with 15 if a system fails, or its results differ from the loop's.

    \b
    Examples:
      clusterkit compare
      clusterkit compare --work cpu --only multiprocessing,prefork --repeats 5
      clusterkit compare mymodule:resize --args '["picture.png", 200]'      # the same arguments in every call
      clusterkit compare mymodule:resize --args '[["a.png", 200], ["b.png", 200]]' -n 40   # 40 calls in total
    """
    if missing := [name for name in ("ppft", "psutil") if not find_spec(name)]:
        raise PreflightError(
            f"clusterkit compare needs the optional packages {' and '.join(missing)}",
            next_step="in a clone, run `./clusterkit compare` or `uv tool install '.[pinned,compare]'`",
        )

    names = tuple(name for given in only or () for name in given.replace(",", " ").split())
    wanted = runs.Wanted(work, names, repeats, calls, concurrency, function, arguments, keep)
    if cluster == "compare":
        _provide_inventory()
    comparison, directory = runs.run(
        load(cluster), wanted, stderr, lambda work: None if as_json else tables.show(work, stdout)
    )
    if as_json:
        print_json({**comparison.to_json(), "directory": str(directory)})
    else:
        tables.show_legend(comparison, stdout)
        for file in (report.PAGE, report.PICTURE, report.TABLE):
            print_line(directory / file)
    if comparison.problems:
        raise ComparisonError(
            f"{len(comparison.problems)} run(s) failed or returned different results than the plain loop:",
            comparison.problems,
            next_step=f"see {directory / report.PAGE} and clusterkit logs --cluster {cluster}",
        )


def _provide_inventory() -> None:
    """Copy the inventory of the benchmark cluster to deploy/clusters/compare, unless that path exists."""
    place = "deploy/clusters/compare"
    if (ROOT / place).exists():
        return
    shutil.copytree(resources.KIT / place, ROOT / place)
    settings = ROOT / place / "group_vars" / "all.yml"
    line = f"app_source: {json.dumps(str(resources.PACKAGE / 'extras' / 'comparison'))}"
    settings.write_text(re.sub(r"(?m)^app_source: .*", lambda _: line, settings.read_text("utf-8")), "utf-8")
    (ROOT / place / ".gitignore").write_text("*\n", "ascii")  # that path is machine-specific
