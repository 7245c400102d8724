"""``clusterkit cluster preflight`` and ``up``."""

from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Literal

import typer

from clusterkit.ops.cli.console import print_json, print_warnings, stderr, stdout
from clusterkit.ops.cli.options import (
    AllowMissing,
    AllowStopped,
    ChangeServer,
    ClusterName,
    Force,
    Json,
    SkipUnreachable,
    Upgrade,
    Verbose,
    Yes,
    load_changed,
)
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.cli import views
lazy from clusterkit.ops.config import monitoring
lazy from clusterkit.ops.inventory.loader import POOL_FILE
lazy from clusterkit.ops.operations.deploy import prepare
lazy from clusterkit.ops.operations.deploy import up as deployment
lazy from clusterkit.ops.operations.release import summary
lazy from clusterkit.ops.remote import timings
lazy from clusterkit.ops.state.records import drain_marks


def preflight(
    cluster: ClusterName = DEFAULT_CLUSTER, change_server: ChangeServer = None, as_json: Json = False
) -> None:
    """Check that the hosts and servers meet the cluster's requirements.

    Ends with the guarantees that hold, are weaker or are unknown. Changes nothing, but tests an existing
    broker with temporary queues.

    \b
    Examples:
      clusterkit cluster preflight --cluster lab
    """
    loaded = load_changed(cluster, change_server, yes=True)
    hosts, servers = prepare.preflight(loaded, stderr)
    if as_json:
        print_json(
            {"hosts": {name: facts.to_ansible() for name, facts in hosts.items()}, **servers.to_json()}
        )
    else:
        views.show_preflight(loaded, hosts, servers, stdout)
    servers.refuse()


@locking
def up(
    cluster: ClusterName = DEFAULT_CLUSTER,
    pool: Annotated[
        Literal["prefork", "threads", "gevent", "eventlet"] | None,
        typer.Option(help="Try this pool on every worker node of a local cluster, until the next `up`."),
    ] = None,
    bundle: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, help="Package bundle for hosts without a mirror."),
    ] = None,
    full: Annotated[
        bool,
        typer.Option("--full", help="Run every step, even if nothing changed since the last run."),
    ] = False,
    unpin: Annotated[
        bool, typer.Option("--unpin", help="Deploy the app's source and settings, despite a rollback.")
    ] = False,
    upgrade: Upgrade = False,
    allow_missing: AllowMissing = False,
    force: Force = False,
    skip_unreachable: SkipUnreachable = False,
    allow_stopped: AllowStopped = False,
    change_server: ChangeServer = None,
    yes: Yes = False,
    verbose: Verbose = False,
    show_times: Annotated[bool, typer.Option("--times", help="Show the duration of each step.")] = False,
    as_json: Json = False,
) -> None:
    """Deploy or update the cluster, then run a health check.

    Running the command again applies only what changed, and starts stopped services. Worker hosts switch as
    in `release`, a canary first. If nothing changed, the command finishes within seconds.
    The steps of the last deployment are in .cluster/NAME/ansible/deployment.log.

    \b
    Examples:
      clusterkit up
      clusterkit up --pool gevent
      clusterkit up --cluster lab
      clusterkit up --cluster ~/inventories/production
      clusterkit up --cluster lab --bundle .cluster/bundles/trixie.tar   # made by clusterkit bundle
      clusterkit up --cluster lab --times
    """
    loaded = load_changed(cluster, change_server, yes=yes, pool=pool or "")
    options = deployment.Options(
        bundle=bundle,
        full=full,
        unpin=unpin,
        upgrade=upgrade,
        allow_missing=allow_missing,
        force=force,
        skip_unreachable=skip_unreachable,
        allow_stopped=allow_stopped,
        verbose=verbose,
    )
    done = deployment.up(loaded, stderr, options)
    if pool:
        (loaded.state_dir / POOL_FILE).write_text(pool, encoding="utf-8")
    else:
        (loaded.state_dir / POOL_FILE).unlink(missing_ok=True)
    if nobody := monitoring.tells_nobody(loaded):
        print_warnings(f"{nobody}: {monitoring.ADD_RECEIVER}")
    if as_json:
        taken = {"times": [asdict(each) for each in timings.by_task(done.ran)]} if show_times else {}
        print_json({**done.to_json(loaded), **taken})
        return
    if show_times:
        stdout.print(timings.table(done.ran, done.seconds))
    views.show_deployed(loaded, done, stdout)
    views.show_drained(drain_marks.marks(loaded), stdout)
    summary.show_warnings(done, stdout)
