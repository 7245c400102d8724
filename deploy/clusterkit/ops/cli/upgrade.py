"""``clusterkit cluster upgrade``: another release of Debian on every host."""

from __future__ import annotations

from typing import Annotated

import typer

from clusterkit.ops.build.images import RELEASES, Release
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
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER


def upgrade(
    to: Annotated[Release, typer.Option(help=f"Debian's next release, as {RELEASES[-1]}.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    force: Annotated[
        bool, typer.Option("--force", help="Also when a queue is left without a consumer.")
    ] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Bring every host to the next release of Debian, one after the other, without losing a task.

    It shows what it would do, and asks. Each host is drained, stopped, upgraded, and works again before the
    next one's turn. From Debian 13 to 14 all brokers stop at once before that. Interrupted, it goes on when
    it is run again.

    \b
    Examples:
      clusterkit cluster upgrade --cluster lab --to forky
    """
    from clusterkit.ops.operations import host_upgrade

    loaded = brought_up(cluster)
    wanted = host_upgrade.plan(loaded, to, stderr, force=force)
    if wanted.turns:
        steps = host_upgrade.steps(loaded, wanted)
        confirm_steps(steps, "there is no way back from this upgrade", yes=yes)
    done = host_upgrade.upgrade(loaded, wanted, stderr, force=force)
    if as_json:
        print_json(done.to_json())
    else:
        host_upgrade.show(loaded, done, stdout)
