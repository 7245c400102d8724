"""The commands ``clusterkit broker restart`` and ``clusterkit broker upgrade``, which act on RabbitMQ."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from clusterkit.ops.build.images import RELEASES, Release
from clusterkit.ops.cli.console import confirm_steps, print_result, stderr
from clusterkit.ops.cli.options import ClusterName, Json, Yes, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER

Timeout = Annotated[
    int,
    typer.Option("--timeout", min=1, help="Seconds to wait until each broker can be stopped safely."),
]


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
    from clusterkit.ops.operations import brokers

    loaded = load_deployed(cluster)
    done = brokers.restart(loaded, host, stderr, gate_timeout=timeout)
    print_result(loaded, done, brokers.show, as_json=as_json)


@locking
def upgrade(
    cluster: ClusterName = DEFAULT_CLUSTER,
    bundle: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, help="Install the package from this bundle."),
    ] = None,
    to: Annotated[
        Release | None,
        typer.Option(help=f"Debian release to install from, e.g. {RELEASES[-1]}. Default: the hosts'."),
    ] = None,
    timeout: Timeout = 120,
    force: Annotated[
        bool, typer.Option("--force", help="Continue despite the losses that the last run reported.")
    ] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Upgrade RabbitMQ, one broker at a time.

    Installs the newer package from apt, or from an archive made by `clusterkit bundle`. Upgrading from Debian
    13's RabbitMQ to Debian 14's is a special case: all brokers stop at once, so the command asks for
    confirmation first. If the command is interrupted, run it again to resume.

    Fails before any change on an unsupported upgrade path, a downgrade, a required feature flag that is
    disabled, or an incompatible Erlang version.

    \b
    Examples:
      clusterkit broker upgrade --cluster lab
      clusterkit broker upgrade --cluster lab --bundle .cluster/bundles/trixie.tar
      clusterkit broker upgrade --cluster lab --to forky
    """
    from clusterkit.ops.operations import broker_full_stop, brokers
    from clusterkit.ops.state.broker_upgrade import BrokerUpgrade

    loaded = load_deployed(cluster)
    unfinished = BrokerUpgrade.load(loaded)
    done = unfinished or brokers.upgrade(loaded, bundle, stderr, release=to or "", gate_timeout=timeout)
    if isinstance(done, BrokerUpgrade):
        if not unfinished:
            steps = broker_full_stop.steps(loaded, done)
            confirm_steps(steps, "this upgrade stops all brokers", yes=yes)
        switched = broker_full_stop.upgrade(loaded, done, stderr, gate_timeout=timeout, force=force)
        print_result(loaded, switched, broker_full_stop.show, as_json=as_json)
    else:
        print_result(loaded, done, brokers.show, as_json=as_json)
