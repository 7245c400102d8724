"""Capacity commands: ``clusterkit worker scale`` and ``tune``; ``host autoscale`` and ``discover``."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape

from clusterkit.ops.cli.console import print_json, print_line, print_result, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from clusterkit.ops.operations.autoscale import Scaled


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
    from clusterkit.ops.operations.scaling import scale as scaling

    loaded = load_deployed(cluster)
    done = scaling.scale(loaded, node, size, stderr, timeout=timeout)
    print_result(loaded, done, scaling.show, as_json=as_json)
    if not done.complete:
        late = ", ".join(node.node for node in done.nodes if not node.done)
        raise ClusterUnhealthyError(
            f"concurrency {size} not reached after {timeout} s on these worker nodes: {late}",
            next_step="wait, then check clusterkit cluster status: scaling continues in the background,"
            " and a busy process exits only after its task finishes",
        )


@locking
def autoscale(
    cluster: ClusterName = DEFAULT_CLUSTER,
    remove: Annotated[
        str, typer.Option(metavar="HOST", help="Drain and remove this autoscaled host now.")
    ] = "",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show the decision without acting on it.")
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Add hosts even if one recently failed to join.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Add or remove worker hosts to match the load.

    Samples the load for 30 s, then adds hosts if tasks wait too long, or removes an idle host. Run this
    command periodically. Machines are created and deleted by the commands under `autoscale` in the inventory.
    A host finishes its tasks before removal. Hosts that you listed in hosts.yml are never removed.

    \b
    Examples:
      clusterkit host autoscale --cluster prod --dry-run
      clusterkit host autoscale --cluster prod --remove auto2   # before a spot instance is reclaimed
    """
    from clusterkit.ops.operations.autoscale import Autoscaler

    loaded = load_deployed(cluster)
    scaler = Autoscaler(loaded, stderr, dry_run=dry_run)
    done = scaler.remove(remove) if remove else scaler.run(force=force)
    if as_json:
        print_json({"cluster": loaded.name, "dry_run": dry_run, **done.to_json()})
    else:
        _show_autoscaled(loaded.name, done, dry_run=dry_run)


def _show_autoscaled(cluster: str, done: Scaled, *, dry_run: bool) -> None:
    from clusterkit.runtime._util.durations import duration

    numbers = ("hosts", "slots", "busy", "waiting", "wait")
    table = new_table(f"Cluster {cluster}", "node", *numbers, right=numbers)
    for node in done.nodes:
        counts = (len(node.slots), sum(node.slots.values()), node.busy, node.waiting)
        wait = duration(round(node.wait)) if node.wait < math.inf else "unknown"
        table.add_row(node.node, *(f"{count:,.0f}" for count in counts), wait)
    if done.nodes:
        stdout.print(table)
    hosts = {
        "would remove" if dry_run else "removed": done.removed,
        "would add" if dry_run else "added": done.added,
        "draining": [f"{host} (a later run removes it)" for host in done.draining],
    }
    lines = {what: ", ".join(names) for what, names in hosts.items() if names} or {"hosts": "unchanged"}
    for what, text in {**lines, "why": done.why}.items():
        print_line(f"{what:13} {text}")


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
    from clusterkit.ops.health import discover as discovery

    loaded = load(cluster)
    found = discovery.discover(loaded, seconds)
    print_result(loaded, found, discovery.show, as_json=as_json)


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
      clusterkit worker tune --apply && clusterkit cluster up
    """
    from clusterkit.ops.operations.scaling import tune as tuning
    from clusterkit.ops.remote.session import operator_app

    loaded = load_deployed(cluster)
    if arguments != "[]" and not task:
        raise BadInputError("--args needs --task", next_step="name the task with --task, or omit --args")
    app = operator_app(loaded)
    sample = tuning.Sample.of(app, task, arguments, number) if task else None
    if not as_json:
        stderr.print(f"measuring cluster {loaded.name} for {seconds:g} s", highlight=False)
    found = tuning.tune(loaded, app, seconds=seconds, sample=sample)
    better = [proposal for proposal in found.proposals if proposal.better]
    print_result(loaded, found, tuning.show, as_json=as_json)
    if apply and better:
        tuning.apply(loaded, found)
    if as_json or not better:
        return
    again = loaded.command("cluster up")
    hint = f"inventory updated; deploy it with {again}" if apply else f"save with --apply, then {again}"
    print_line(f"[green]next[/]      {escape(hint)}", markup=True)
