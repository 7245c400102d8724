"""``clusterkit cluster top``: queues, worker nodes, tasks and what is wrong, on the whole terminal."""

from __future__ import annotations

import sys

import typer

from clusterkit.ops.cli.options import ClusterName, brought_up
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError


def top(cluster: ClusterName = DEFAULT_CLUSTER) -> None:
    """Watch what is wrong, queues, worker nodes and tasks on the whole terminal, until q or Ctrl-C.

    It has the figures of cluster metrics, every five seconds, and the problems of cluster status, every
    twenty. The key h explains keys and columns.

    \b
    Examples:
      clusterkit cluster top
      clusterkit cluster top --cluster lab
    """
    loaded = brought_up(cluster, containers=True)
    if not all(stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr)):
        status = "compose-status" if loaded.service_backend == "compose" else "cluster-status"
        raise BadInputError(
            "this needs a terminal",
            next_step=f"{loaded.make('cluster-metrics')} and {loaded.make(status)} print the same once",
        )
    from clusterkit.ops.cli.top_screen import Top

    screen = Top(loaded)
    screen.run()
    raise typer.Exit(screen.return_code or 0)
