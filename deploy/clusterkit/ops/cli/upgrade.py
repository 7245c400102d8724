"""``clusterkit host upgrade``: change the Debian release in place."""

from __future__ import annotations

from typing import Annotated

import typer

from clusterkit.ops.build.images import RELEASES, Release
from clusterkit.ops.cli.console import confirm_steps, print_result, stderr
from clusterkit.ops.cli.options import ClusterName, Json, Yes, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER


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
      clusterkit host upgrade --cluster lab --to forky
    """
    from clusterkit.ops.operations import host_upgrade

    loaded = load_deployed(cluster)
    plan = host_upgrade.plan(loaded, to, stderr, force=force)
    if plan.turns:
        steps = host_upgrade.steps(loaded, plan)
        confirm_steps(steps, "this upgrade cannot be undone", yes=yes)
    done = host_upgrade.upgrade(loaded, plan, stderr, force=force)
    print_result(loaded, done, host_upgrade.show, as_json=as_json)
