"""``clusterkit broker restart`` and ``upgrade``: the brokers, one after the other."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from clusterkit.ops.build.images import RELEASES, Release
from clusterkit.ops.cli.options import (
    ClusterName,
    Json,
    Yes,
    brought_up,
    confirm_steps,
    print_json,
    stderr,
    stdout,
)
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER

Timeout = Annotated[
    int,
    typer.Option(
        "--timeout", min=1, help="Seconds to wait, before each, until the cluster can do without it."
    ),
]


def restart(
    host: Annotated[str, typer.Option(help="Only this host's broker.")] = "",
    cluster: ClusterName = DEFAULT_CLUSTER,
    timeout: Timeout = 120,
    as_json: Json = False,
) -> None:
    """Restart the brokers one after the other; clients go to the others meanwhile.

    Before each all brokers have to run, without an alarm, a partition, or a queue whose members are not in
    step; otherwise it ends, says what is in the way, and leaves that node and those after it alone.

    \b
    Examples:
      clusterkit broker restart --cluster lab
      clusterkit broker restart --cluster lab --host h2
    """
    from clusterkit.ops.operations import brokers

    loaded = brought_up(cluster)
    done = brokers.restart(loaded, host, stderr, gate_timeout=timeout)
    if as_json:
        print_json(done.to_json())
    else:
        brokers.show(loaded, done, stdout)


def upgrade(
    cluster: ClusterName = DEFAULT_CLUSTER,
    bundle: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, help="Where to take the package from."),
    ] = None,
    to: Annotated[
        Release | None,
        typer.Option(help=f"Debian's release that has it, as {RELEASES[-1]}. Default: the hosts' own."),
    ] = None,
    timeout: Timeout = 120,
    force: Annotated[
        bool, typer.Option("--force", help="Go on without what the last run named as missing.")
    ] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Bring the distribution's newer RabbitMQ, or a bundle's, to the brokers one after the other.

    From Debian 13's to 14's all have to stop at once: it shows what it would do, and asks. Interrupted, it
    goes on when it is run again.

    Refused, before anything is changed: versions that may not follow each other, downgrades, a feature flag
    that the newer version takes for granted, an Erlang that does not fit.

    \b
    Examples:
      clusterkit broker upgrade --cluster lab
      clusterkit broker upgrade --cluster lab --bundle .cluster/bundles/trixie.tar
      clusterkit broker upgrade --cluster lab --to forky
    """
    from clusterkit.ops.operations import broker_full_stop, brokers
    from clusterkit.ops.state.broker_upgrade import BrokerUpgrade

    loaded = brought_up(cluster)
    unfinished = BrokerUpgrade.load(loaded)
    done = unfinished or brokers.upgrade(loaded, bundle, stderr, release=to or "", gate_timeout=timeout)
    if isinstance(done, BrokerUpgrade):
        if not unfinished:
            steps = broker_full_stop.steps(loaded, done)
            confirm_steps(steps, "all brokers stop for this upgrade", yes=yes)
        switched = broker_full_stop.switch(loaded, done, stderr, gate_timeout=timeout, force=force)
        if as_json:
            print_json(switched.to_json())
        else:
            broker_full_stop.show(loaded, switched, stdout)
    elif as_json:
        print_json(done.to_json())
    else:
        brokers.show(loaded, done, stdout)
