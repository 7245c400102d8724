"""``clusterkit cluster discover`` and ``tune``."""

from __future__ import annotations

from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_json, print_line, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load, load_deployed
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError


def discover(
    cluster: ClusterName = DEFAULT_CLUSTER,
    seconds: Annotated[float, typer.Option(min=0.1, help="Seconds to sample usage.")] = 3.0,
    as_json: Json = False,
) -> None:
    """Show each host's CPU and memory: total, used and spare.

    Totals respect CPU affinity and cgroup limits. Changes nothing, and the cluster need not be running.

    \b
    Examples:
      clusterkit cluster discover --cluster lab
      clusterkit cluster discover --seconds 60 --json | jq '.hosts[] | {name, unused}'
    """
    from clusterkit.ops.remote import discover as discovery

    loaded = load(cluster)
    found = discovery.discover(loaded, seconds)
    if as_json:
        print_json(found.to_json())
    else:
        discovery.show(loaded, found, stdout)


def tune(
    cluster: ClusterName = DEFAULT_CLUSTER,
    seconds: Annotated[float, typer.Option(min=1, help="Seconds to observe the tasks.")] = 30.0,
    task: Annotated[str, typer.Option(help="Task to submit as sample load on an idle cluster.")] = "",
    arguments: Annotated[
        str, typer.Option("--args", help="Task arguments, as a JSON list or object.")
    ] = "[]",
    number: Annotated[int, typer.Option("-n", "--number", min=1, help="Sample tasks in flight.")] = 200,
    apply: Annotated[bool, typer.Option("--apply", help="Save the advice in the inventory.")] = False,
    as_json: Json = False,
) -> None:
    """Measure running tasks and recommend concurrency and prefetch.

    Uses task events, so it skips worker nodes with `task_events: false`. With --task, up to --number sample
    tasks are still pending at the end, and run to completion.

    \b
    Examples:
      clusterkit cluster tune --cluster lab --seconds 300
      clusterkit cluster tune --task tasks.compute.monte_carlo_pi --args '[200000]'
      clusterkit cluster tune --apply && make cluster-up
    """
    from clusterkit.ops.operations import tune as tuning
    from clusterkit.ops.remote.session import operator_app

    loaded = load_deployed(cluster)
    if arguments != "[]" and not task:
        raise BadInputError("ARGS= needs TASK=", next_step="name the task with TASK=, or omit ARGS=")
    app = operator_app(loaded)
    sample = tuning.Sample.of(app, task, arguments, number) if task else None
    if not as_json:
        stderr.print(f"measuring cluster {loaded.name} for {seconds:g} s", highlight=False)
    found = tuning.tune(loaded, app, seconds=seconds, sample=sample)
    better = [one for one in found.proposals if one.better]
    if as_json:
        print_json(found.to_json())
    else:
        tuning.show(loaded, found, stdout)
    if apply and better:
        tuning.apply(loaded, found)
    if as_json or not better:
        return
    again = loaded.make("cluster-up")
    hint = f"inventory updated; deploy it with {again}" if apply else f"save with APPLY=1, then {again}"
    print_line(f"[green]next[/]      {hint}")
