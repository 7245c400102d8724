"""``clusterkit cluster upgrade`` and ``move``: change the Debian release in place or on new hosts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from clusterkit.ops.build.images import RELEASES, Release
from clusterkit.ops.cli.console import confirm_steps, print_json, print_line, print_result, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, Yes, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER

if TYPE_CHECKING:
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.operations.move import Moved


@locking
def upgrade(
    to: Annotated[Release, typer.Option(help=f"The next Debian release, e.g. {RELEASES[-1]}.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    force: Annotated[
        bool, typer.Option("--force", help="Proceed even if a queue loses its last consumer.")
    ] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Upgrade the hosts to the next Debian release, one at a time.

    Each host in turn is drained, stopped, upgraded and returned to service, so no task is lost. An
    upgrade from Debian 13 to 14 starts by stopping all brokers at once. The command shows its plan and asks
    for confirmation. If the command is interrupted, run it again to resume.

    \b
    Examples:
      clusterkit cluster upgrade --cluster lab --to forky
    """
    from clusterkit.ops.operations import host_upgrade

    loaded = load_deployed(cluster)
    plan = host_upgrade.plan(loaded, to, stderr, force=force)
    if plan.turns:
        steps = host_upgrade.steps(loaded, plan)
        confirm_steps(steps, "this upgrade cannot be undone", yes=yes)
    done = host_upgrade.upgrade(loaded, plan, stderr, force=force)
    print_result(loaded, done, host_upgrade.show, as_json=as_json)


@locking
def move(
    to: Annotated[str, typer.Option(metavar="NAME|DIRECTORY", help="The destination cluster.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    schedule_only: Annotated[bool, typer.Option("--schedule-only", help="Move only the schedule.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Proceed despite connected producers or missing tasks.")
    ] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Migrate all work to another cluster and stop this one.

    Running tasks finish first. Then queued and delayed tasks, dead letters, results, revoked IDs and the
    schedule are moved. The clusters may run different Debian releases. Shows its plan and asks for
    confirmation. If the command is interrupted, run it again to resume.

    \b
    Examples:
      clusterkit cluster move --cluster blue --to green --schedule-only   # as soon as green is up
      clusterkit cluster move --cluster blue --to green                   # when producers use green
    """
    from clusterkit.ops.operations import move as moving

    new = load_deployed(to)
    old = load_deployed(cluster)  # loaded last, so that error hints name this cluster
    moving.check(old, new, schedule_only=schedule_only, force=force)
    confirm_steps(moving.steps(old, new, schedule_only=schedule_only), "a move stops services", yes=yes)
    done = moving.move(old, new, stderr, schedule_only=schedule_only)
    if as_json:
        print_json(done.to_json())
    elif schedule_only:
        print_line(f"[green]moved[/]     only {new.name} runs the schedule now", markup=True)
        print_line(f"next      point producers at {new.name}, then {old.command('cluster move', '--to', to)}")
    else:
        _show_moved(old, new, done)
    if schedule_only:
        return
    moving.stop(old, stderr)
    if not as_json:
        if old.outbox:
            print_line(
                f"next      the outbox is paused: set `outbox` for {new.name},"
                f" then {new.command('cluster up')}"
            )
        print_line(
            f"next      {new.command('cluster status')}; {old.command('cluster destroy')} frees the old hosts"
        )


def _show_moved(old: Cluster, new: Cluster, done: Moved) -> None:
    table = new_table("Tasks", "queue", "waiting", "delayed", right=("waiting", "delayed"))
    for queue in new.queues:
        table.add_row(queue, f"{done.waiting.get(queue, 0):,}", f"{done.delayed.get(queue, 0):,}")
    stdout.print(table)
    print_line(
        f"[green]moved[/]     these tasks, {done.dead_letters:,} dead letters, {done.failed_tasks:,} failed"
        f" tasks, {done.results:,} results and the schedule to {new.name}; {old.name} is empty",
        markup=True,
    )
