"""The commands ``clusterkit host drain`` and ``undrain``, which stop and resume a host's workers."""

from __future__ import annotations

from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_json, print_result, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER

WorkerHost = Annotated[str, typer.Argument(help="Host name from the inventory.")]


@locking
def drain(
    host: WorkerHost,
    cluster: ClusterName = DEFAULT_CLUSTER,
    reason: Annotated[str, typer.Option(help="Reason to show in the cluster status.")] = "",
    timeout: Annotated[
        float | None, typer.Option(min=0, help="Seconds to wait for running tasks. Default: no limit.")
    ] = None,
    force: Annotated[
        bool, typer.Option("--force", help="Proceed even if a queue loses its last consumer.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Finish a host's running tasks and stop its worker nodes.

    The host stops taking tasks and requeues prefetched messages. No task is killed, and the host's other
    services keep running. Only `host undrain` starts the workers again; `cluster up` does not.

    \b
    Examples:
      clusterkit host drain h4 --cluster lab --reason 'new disk'
      clusterkit host drain h4 --cluster lab --timeout 600   # then lists unfinished tasks
    """
    from clusterkit.ops.operations.scaling import drain as draining

    loaded = load_deployed(cluster)
    done = draining.drain(loaded, host, draining.DrainOptions(reason, timeout, force), stderr)
    print_result(loaded, done, draining.show, as_json=as_json)


@locking
def undrain(host: WorkerHost, cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """Return a drained host to service.

    Runs `cluster up`, which starts the host's worker nodes on the current release.

    \b
    Examples:
      clusterkit host undrain h4 --cluster lab
    """
    from clusterkit.ops.cli import views
    from clusterkit.ops.operations.scaling import drain as draining

    loaded = load_deployed(cluster)
    done = draining.undrain(loaded, host, stderr)
    if as_json:
        print_json(done.to_json(loaded))
    else:
        views.show_deployed(loaded, done, stdout)
