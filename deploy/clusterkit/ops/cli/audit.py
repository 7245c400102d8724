"""``clusterkit cluster audit``."""

from __future__ import annotations

from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_json, print_line, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER


def audit(
    cluster: ClusterName = DEFAULT_CLUSTER,
    lines: Annotated[int, typer.Option("--lines", "-n", min=1, help="Number of recent entries.")] = 20,
    as_json: Json = False,
) -> None:
    """Show who changed the cluster, when, and with what result.

    Lists the commands run from this checkout, oldest first. The log survives `cluster destroy`.

    \b
    Examples:
      clusterkit cluster audit --cluster lab
      clusterkit cluster audit --lines 500 --json | jq '.[] | select(.outcome != "ok")'
    """
    from clusterkit.ops.state import audit as record
    from clusterkit.ops.state import lock

    loaded = load(cluster, containers=True)
    found = record.entries(loaded, lines)
    running = lock.holder(loaded)
    if running:
        found.append(running)
    if as_json:
        print_json([entry.to_json() for entry in found])
    elif found:
        record.show(loaded, found, stdout)
    else:
        print_line(f"no changes to cluster {loaded.name} were made from this checkout")
