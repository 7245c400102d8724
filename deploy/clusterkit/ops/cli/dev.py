"""The command that runs the app from its source folder."""

from __future__ import annotations

from typing import Annotated

import typer

from clusterkit.ops.cli.options import AllowMissing, ClusterName, live_stdout, load, stderr
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER

Source = Annotated[
    str, typer.Option("--app-source", help="The folder to run; default: the inventory's app_source.")
]


def dev(
    cluster: ClusterName = DEFAULT_CLUSTER, source: Source = "", allow_missing: AllowMissing = False
) -> None:
    """Run a local cluster's worker nodes and scheduler from the source folder, and follow their logs.

    Brings the cluster up first. Every save restarts the processes; running tasks finish on the code that
    they started with. Ctrl-C ends the command, and the deployed release serves again.

    \b
    Examples:
      clusterkit dev
      clusterkit dev --allow-missing              # the first time after you change celery_app
      clusterkit dev --app-source ../mycompany    # if the inventory names a wheel or a git URL
    """
    from clusterkit.ops.dev import session

    session.run(load(cluster, containers=True), source, live_stdout, stderr, allow_missing=allow_missing)
