"""``clusterkit cluster move``: another cluster takes over all work."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from clusterkit.ops.cli.options import (
    ClusterName,
    Json,
    Yes,
    brought_up,
    confirm_steps,
    print_json,
    stderr,
    stdout,
)
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.operations.move import Moved


def move(
    to: Annotated[str, typer.Option(metavar="NAME|DIRECTORY", help="The cluster that takes over.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    schedule_only: Annotated[
        bool, typer.Option("--schedule-only", help="Hand over the schedule; all else goes on.")
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Also when producers are connected, or the new app lacks tasks.")
    ] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Hand all work over to another cluster, on any version of Debian, and stop this one.

    Waiting and delayed tasks, dead letters, results, revokes and the schedule move; running tasks end first.
    It shows what it would do, and asks. Interrupted, it goes on when it is run again.

    \b
    Examples:
      clusterkit cluster move --cluster blue --to green --schedule-only   # as soon as green is up
      clusterkit cluster move --cluster blue --to green                   # when producers use green
    """
    from clusterkit.ops.operations import move as moving

    new = brought_up(to)
    old = brought_up(cluster)  # last, for the advice of errors is about that one
    moving.check(old, new, schedule_only=schedule_only, force=force)
    confirm_steps(moving.steps(old, new, schedule_only=schedule_only), "a move stops services", yes=yes)
    done = moving.move(old, new, stderr, schedule_only=schedule_only)
    if as_json:
        print_json(done.to_json())
    elif schedule_only:
        _say(f"[green]moved[/]     {new.name} alone runs the schedule")
        _say(f"next      restart producers with files of {new.name}, then {old.make('cluster-move', TO=to)}")
    else:
        _show(old, new, done)
    if schedule_only:
        return
    moving.stop(old, stderr)
    if not as_json:
        if old.outbox:
            _say(f"next      the outbox waits: give {new.name} that key, then {new.make('cluster-up')}")
        _say(f"next      {new.make('cluster-status')}; {old.make('cluster-destroy')} frees the old hosts")


def _show(old: Cluster, new: Cluster, done: Moved) -> None:
    table = new_table("Tasks", "queue", "waiting", "delayed", right=("waiting", "delayed"))
    for queue in new.queues:
        table.add_row(queue, f"{done.waiting.get(queue, 0):,}", f"{done.delayed.get(queue, 0):,}")
    stdout.print(table)
    _say(
        f"[green]moved[/]     these tasks, {done.dead_letters:,} dead letters, {done.results:,} results"
        f" and the schedule to {new.name}; {old.name} is empty"
    )


def _say(line: str) -> None:
    stdout.print(line, highlight=False, soft_wrap=True)
