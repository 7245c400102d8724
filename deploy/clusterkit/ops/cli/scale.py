"""Capacity commands: ``clusterkit worker scale`` and ``tune``; ``host discover``."""

from typing import Annotated

import typer
from rich.markup import escape

from clusterkit.ops.cli.console import print_line, print_result, stderr
from clusterkit.ops.cli.options import ClusterName, Json, load, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.health import discover as discovery
lazy from clusterkit.ops.operations.scaling import scale as scaling
lazy from clusterkit.ops.operations.scaling import tune as tuning
lazy from clusterkit.ops.remote import session


@locking
def scale(
    node: Annotated[str, typer.Argument(help="Worker node name from the inventory.")],
    size: Annotated[int, typer.Argument(min=1, metavar="N", help="Concurrency on each host.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    timeout: Annotated[
        int, typer.Option(min=1, help="Seconds to wait. Running tasks are never killed.")
    ] = 300,
    as_json: Json = False,
) -> None:
    """Change a worker node's concurrency without a restart.

    Also updates the inventory. When scaling down, idle processes exit at once and busy ones after their task.
    The command exits with 7 if scaling takes longer than --timeout. Scaling then continues in the background.

    \b
    Examples:
      clusterkit worker scale cpu 8
      clusterkit worker scale cpu 1 --cluster lab --timeout 3600
    """
    loaded = load_deployed(cluster)
    done = scaling.scale(loaded, node, size, stderr, timeout=timeout)
    print_result(loaded, done, scaling.show, as_json=as_json)
    if not done.complete:
        late = ", ".join(node.node for node in done.nodes if not node.done)
        raise ClusterUnhealthyError(
            f"concurrency {size} not reached after {timeout} s on these worker nodes: {late}",
            next_step="wait, then check clusterkit status: scaling continues in the background,"
            " and a busy process exits only after its task finishes",
        )


def discover(
    cluster: ClusterName = DEFAULT_CLUSTER,
    seconds: Annotated[float, typer.Option(min=0.1, help="Seconds to sample usage.")] = 3.0,
    as_json: Json = False,
) -> None:
    """Show each host's CPU and memory: total, used and spare.

    Totals respect CPU affinity and cgroup limits. Changes nothing, and the cluster need not be running.

    \b
    Examples:
      clusterkit host discover --cluster lab
      clusterkit host discover --seconds 60 --json | jq '.hosts[] | {name, unused}'
    """
    loaded = load(cluster)
    discovered = discovery.discover(loaded, seconds)
    print_result(loaded, discovered, discovery.show, as_json=as_json)


@locking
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

    Needs task events, so worker nodes with `task_events: false` are skipped. With --task, the command sends
    sample tasks. Up to --number sample tasks may remain queued after the command exits, and will still run.

    \b
    Examples:
      clusterkit worker tune --cluster lab --seconds 300
      clusterkit worker tune --task tasks.compute.monte_carlo_pi --args '[200000]'
      clusterkit worker tune --apply && clusterkit up
    """
    loaded = load_deployed(cluster)
    if arguments != "[]" and not task:
        raise BadInputError("--args needs --task", next_step="name the task with --task, or omit --args")
    app = session.operator_app(loaded)
    sample = tuning.Sample.of(app, task, arguments, number) if task else None
    if not as_json:
        stderr.print(f"measuring cluster {loaded.name} for {seconds:g} s", highlight=False)
    tuned = tuning.tune(loaded, app, seconds=seconds, sample=sample)
    better = [proposal for proposal in tuned.proposals if proposal.better]
    print_result(loaded, tuned, tuning.show, as_json=as_json)
    if apply and better:
        tuning.apply(loaded, tuned)
    if as_json or not better:
        return
    again = loaded.command("up")
    hint = f"inventory updated; deploy it with {again}" if apply else f"save with --apply, then {again}"
    print_line(f"[green]next[/]      {escape(hint)}", markup=True)
