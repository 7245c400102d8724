"""``clusterkit cluster top``."""

from __future__ import annotations

import sys

import typer

from clusterkit.ops.cli.options import ClusterName, load_deployed
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError


def top(cluster: ClusterName = DEFAULT_CLUSTER) -> None:
    """Monitor queues, worker nodes, tasks and problems live.

    Refreshes the metrics every 5 s and the problems every 20 s. Press h for help, and q or Ctrl-C to quit.

    \b
    Examples:
      clusterkit cluster top
      clusterkit cluster top --cluster lab
    """
    loaded = load_deployed(cluster, containers=True)
    if not all(stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr)):
        status = "compose-status" if loaded.service_backend == "compose" else "cluster-status"
        raise BadInputError(
            "cluster-top needs an interactive terminal",
            next_step=f"use {loaded.make('cluster-metrics')} or {loaded.make(status)} instead",
        )
    from clusterkit.ops.cli.top_screen import Top

    screen = Top(loaded)
    screen.run()
    raise typer.Exit(screen.return_code or 0)
