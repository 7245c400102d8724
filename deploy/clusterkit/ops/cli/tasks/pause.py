"""The commands ``clusterkit queue pause`` and ``clusterkit queue resume``."""

from typing import Annotated

import typer
from rich.text import Text

from clusterkit.ops.cli.console import print_json, print_line, single_phase, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load_deployed
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations import pause as pausing
lazy from clusterkit.ops.operations.pause import Outcome
lazy from clusterkit.ops.remote.actions import recorded

Timeout = Annotated[float, typer.Option(min=0, help="Seconds for the worker nodes to confirm.")]


def pause(
    queue: Annotated[str, typer.Argument(help="The queue to pause.")],
    reason: Annotated[str, typer.Option("--reason", help="Why; shown in the status.")],
    timeout: Timeout = 60,
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Stop all worker nodes from starting a queue's tasks.

    Running tasks finish, and producers can still publish. The pause survives restarts and releases, and
    applies to nodes that start later. If a node does not confirm the pause within --timeout, the command
    names that node and exits with 7. The queue stays paused.

    \b
    Examples:
      clusterkit queue pause io --reason "the partner's API is down"
    """
    loaded = load_deployed(cluster, containers=True)
    with recorded(loaded, "pause", queue) as entry:
        with single_phase(f"cluster {loaded.name}: pause queue {queue}", "Pause") as doing:
            outcome = pausing.pause(loaded, queue, reason, doing, timeout)
        entry.conclude(outcome.result())
        _show(loaded, outcome, as_json=as_json)
        outcome.raise_if_unconfirmed(loaded)


def resume(
    queue: Annotated[str, typer.Argument(help="The queue to resume.")],
    timeout: Timeout = 60,
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Resume a paused queue, so that its tasks start again.

    If a worker node does not confirm the change within --timeout, the command names that node and exits with
    7. The queue is resumed anyway.

    \b
    Examples:
      clusterkit queue resume io
    """
    loaded = load_deployed(cluster, containers=True)
    with recorded(loaded, "resume", queue) as entry:
        with single_phase(f"cluster {loaded.name}: resume queue {queue}", "Resume") as doing:
            outcome = pausing.resume(loaded, queue, doing, timeout)
        entry.conclude(outcome.result())
        _show(loaded, outcome, as_json=as_json)
        outcome.raise_if_unconfirmed(loaded)


def _show(cluster: Cluster, outcome: Outcome, *, as_json: bool) -> None:
    if as_json:
        print_json(outcome)
        return
    numbers = ("running", "kept") if outcome.paused else ()
    table = new_table(f"Worker nodes of queue {outcome.queue}", "node", *numbers, "state", right=numbers)
    for node in outcome.nodes:
        state = node.problem or ("paused" if outcome.paused else "consuming")
        table.add_row(node.node, *(str(getattr(node, name)) for name in numbers), state)
    stdout.print(table)
    if outcome.paused:
        stdout.print(Text(f"{'' if outcome.changed else 'no change: '}{outcome.pause}"), soft_wrap=True)
        print_line(f"To resume it: {cluster.command('queue resume', outcome.queue)}")
    else:
        print_line(f"queue {outcome.queue} {'is resumed' if outcome.changed else 'was not paused'}")
