"""``clusterkit cluster scale``."""

from __future__ import annotations

from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_json, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load_deployed
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER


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
    Exits with 7 if the timeout expires first; scaling then continues in the background.

    \b
    Examples:
      clusterkit cluster scale cpu 8
      clusterkit cluster scale cpu 1 --cluster lab --timeout 3600
    """
    from clusterkit.ops.operations import scale as scaling

    loaded = load_deployed(cluster)
    done = scaling.scale(loaded, node, size, stderr, timeout=timeout)
    if as_json:
        print_json(done.to_json())
    else:
        scaling.show(loaded, done, stdout)
    if not done.complete:
        late = ", ".join(one.node for one in done.nodes if not one.done)
        raise ClusterUnhealthyError(
            f"concurrency {size} not reached after {timeout} s: {late}",
            next_step="busy processes exit when their tasks finish; check with make cluster-status",
        )
