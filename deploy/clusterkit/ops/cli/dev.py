"""The command ``clusterkit dev``, which restarts local workers whenever the app's source changes."""

from __future__ import annotations

from typing import Annotated

import typer

from clusterkit.ops.cli.console import live_stdout, stderr
from clusterkit.ops.cli.options import AllowMissing, ClusterName, load
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER

Source = Annotated[str, typer.Option("--app-source", help="Folder to run. Default: `app_source`.")]


@locking
def dev(
    cluster: ClusterName = DEFAULT_CLUSTER, source: Source = "", allow_missing: AllowMissing = False
) -> None:
    """Run the workers from source and restart them on every save.

    Deploys a cluster on this machine, runs its workers and scheduler from the source folder, and follows
    their logs. Running tasks finish on the code they started with. Ctrl-C restores the deployed release.

    \b
    Examples:
      clusterkit dev
      clusterkit dev --allow-missing              # the first time after you change celery_app
      clusterkit dev --app-source ../mycompany    # if the inventory names a wheel or a git URL
    """
    from clusterkit.ops.dev import session

    session.run(load(cluster, containers=True), source, live_stdout, stderr, allow_missing=allow_missing)
