"""``clusterkit cluster upgrade``."""

from __future__ import annotations

from typing import Annotated

import typer

from clusterkit.ops.build.images import RELEASES, Release
from clusterkit.ops.cli.console import confirm_steps, print_json, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, Yes, load_deployed
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER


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

    Each host is drained, stopped, upgraded and returned to service before the next, so no task is lost. From
    Debian 13 to 14, all brokers first stop at once. Shows its plan and asks for confirmation. If interrupted,
    run it again to resume.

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
    if as_json:
        print_json(done.to_json())
    else:
        host_upgrade.show(loaded, done, stdout)
