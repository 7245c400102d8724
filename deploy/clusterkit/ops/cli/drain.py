"""The commands that take a host out of service and back: ``drain``, ``undrain``, ``stop`` and ``start``."""

from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_json, print_result, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.cli import views
lazy from clusterkit.ops.operations.scaling import drain as draining
lazy from clusterkit.ops.operations.scaling import maintenance

Host = Annotated[str, typer.Argument(help="Host name from the inventory.")]
TaskTimeout = Annotated[
    float | None, typer.Option(min=0, help="Seconds to wait for running tasks. Default: no limit.")
]


@locking
def drain(
    host: Host,
    cluster: ClusterName = DEFAULT_CLUSTER,
    reason: Annotated[str, typer.Option(help="Reason to show in the cluster status.")] = "",
    timeout: TaskTimeout = None,
    force: Annotated[
        bool, typer.Option("--force", help="Proceed even if a queue loses its last consumer.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Finish a host's running tasks and stop its worker nodes.

    The host stops taking tasks and requeues prefetched messages. No task is killed, and the host's other
    services keep running. Only `host undrain` starts the workers again; `up` does not.

    \b
    Examples:
      clusterkit host drain h4 --cluster lab --reason 'new disk'
      clusterkit host drain h4 --cluster lab --timeout 600   # then lists unfinished tasks
    """
    loaded = load_deployed(cluster)
    done = draining.drain(loaded, host, draining.DrainOptions(reason, timeout, force), stderr)
    print_result(loaded, done, draining.show, as_json=as_json)


@locking
def undrain(host: Host, cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """Return a drained host to service.

    Runs `up`, which starts the host's worker nodes on the current release.

    \b
    Examples:
      clusterkit host undrain h4 --cluster lab
    """
    loaded = load_deployed(cluster)
    done = draining.undrain(loaded, host, stderr)
    if as_json:
        print_json(done.to_json(loaded))
    else:
        views.show_deployed(loaded, done, stdout)


@locking
def stop(
    host: Host,
    cluster: ClusterName = DEFAULT_CLUSTER,
    timeout: TaskTimeout = None,
    force: Annotated[
        bool, typer.Option("--force", help="Stop the only broker, result store or consumer of a queue.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Stop all services of a host safely, before you patch or reboot it.

    Checks that the other brokers and result stores are in sync, and waits for the host's running tasks. Then
    moves the queue leaders and the store's master to other hosts. A reboot starts the services again.

    \b
    Examples:
      clusterkit host stop h1 --cluster lab
    """
    loaded = load_deployed(cluster)
    done = maintenance.stop(loaded, host, stderr, timeout=timeout, force=force)
    print_result(loaded, done, maintenance.show_stopped, as_json=as_json)


@locking
def start(host: Host, cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """Return a stopped or rebooted host to service.

    Starts its stopped services, waits until its broker and result store have caught up, and runs a task on
    each worker node. Nothing is deployed, and a drained host stays drained.

    \b
    Examples:
      clusterkit host start h1 --cluster lab
    """
    loaded = load_deployed(cluster)
    done = maintenance.start(loaded, host, stderr)
    print_result(loaded, done, maintenance.show_started, as_json=as_json)
