"""The ``clusterkit broker`` commands, which restart, upgrade and remove RabbitMQ nodes."""

from pathlib import Path
from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_line, print_result, stderr
from clusterkit.ops.cli.options import ClusterName, Json, command_group, load_deployed, require_named
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.operations.broker import brokers

commands = command_group("Restart, upgrade, remove and replace RabbitMQ nodes.")

BrokerHost = Annotated[str, typer.Argument(help="Host name from the inventory.")]
Timeout = Annotated[
    int,
    typer.Option("--timeout", min=1, help="Seconds to wait until each server can be stopped safely."),
]


@commands.command()
@locking
def restart(
    host: Annotated[str, typer.Option(help="Restart only the broker on this host.")] = "",
    cluster: ClusterName = DEFAULT_CLUSTER,
    timeout: Timeout = 120,
    as_json: Json = False,
) -> None:
    """Restart the brokers one at a time.

    Clients fail over to the other brokers. Before each restart, all brokers must be running, with no alarm,
    network partition or out-of-sync queue replica. Otherwise the command reports the cause and stops.

    \b
    Examples:
      clusterkit broker restart --cluster lab
      clusterkit broker restart --cluster lab --host h2
    """
    loaded = _load(cluster, "restart")
    done = brokers.restart(loaded, host, stderr, gate_timeout=timeout)
    print_result(loaded, done, brokers.show, as_json=as_json)


@commands.command()
@locking
def upgrade(
    cluster: ClusterName = DEFAULT_CLUSTER,
    bundle: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, help="Install the package from this bundle."),
    ] = None,
    timeout: Timeout = 120,
    as_json: Json = False,
) -> None:
    """Upgrade RabbitMQ, one broker at a time.

    Installs the newer package from apt and `rabbitmq_packages`, or from an archive made by `clusterkit
    bundle`. The inventory key `rabbitmq_series` selects the release series.

    Fails before any change on an unsupported upgrade path, a downgrade, a required feature flag that is
    disabled, or an incompatible Erlang version.

    \b
    Examples:
      clusterkit broker upgrade --cluster lab
      clusterkit broker upgrade --cluster lab --bundle .cluster/bundles/trixie.tar
    """
    loaded = _load(cluster, "upgrade")
    done = brokers.upgrade(loaded, bundle, stderr, gate_timeout=timeout)
    print_result(loaded, done, brokers.show, as_json=as_json)


@commands.command()
@locking
def remove(host: BrokerHost, cluster: ClusterName = DEFAULT_CLUSTER) -> None:
    """Remove a broker, for good or to replace it.

    Removes the host's queue replicas, membership and data, even if the host is down. Fails without changes if
    the remaining brokers cannot run without that host. If the host stays in the inventory, the next
    `up` adds it as a new node, which replaces a broker that has lost its data.

    \b
    Examples:
      clusterkit broker remove h5 --cluster lab   # then remove h5 from the group brokers
      clusterkit broker remove h3 --cluster lab && clusterkit up --cluster lab   # replaces it
    """
    loaded = _load(cluster, "remove")
    require_named(cluster, loaded)
    brokers.remove(loaded, host, stderr)
    place = f"the group brokers in {loaded.directory / 'hosts.yml'}"
    if source := loaded.hosts_from:
        deploy = loaded.command("up", "--change-server", host)
        place = f"{source.brokers} in {source.inventory}, then run {deploy}"
    print_line(f"{host} is no longer a broker of {loaded.name}")
    print_line(f"to let it rejoin as a new node, run {loaded.command('up')}")
    print_line(f"otherwise, remove it from {place}")


def _load(name: str, command: str) -> Cluster:
    cluster = load_deployed(name)
    cluster.require_own("brokers", f"broker {command}")
    return cluster
