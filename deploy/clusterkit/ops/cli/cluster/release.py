"""The commands that deploy, roll back and list releases of the app: ``clusterkit cluster release`` etc."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from clusterkit.ops.cli.console import print_json, stderr, stdout
from clusterkit.ops.cli.options import (
    AllowMissing,
    AllowStopped,
    ClusterName,
    Force,
    Json,
    SkipUnreachable,
    Verbose,
    load_deployed,
)
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER

if TYPE_CHECKING:
    from clusterkit.ops.operations.release.rollout import RolloutResult

Source = Annotated[
    str,
    typer.Option(
        "--app-source", "--source", help="Path, wheel, git URL or requirement. Default: `app_source`."
    ),
]
Canary = Annotated[
    str, typer.Option("--canary", help="Host to update first. Default: the first worker host.")
]
Serial = Annotated[
    int,
    typer.Option("--serial", min=0, help="Hosts per batch after the canary. Default: a third, at least 2."),
]


@locking
def release(
    cluster: ClusterName = DEFAULT_CLUSTER,
    source: Source = "",
    canary: Canary = "",
    serial: Serial = 0,
    allow_missing: AllowMissing = False,
    force: Force = False,
    skip_unreachable: SkipUnreachable = False,
    allow_stopped: AllowStopped = False,
    verbose: Verbose = False,
    as_json: Json = False,
) -> None:
    """Build the app and roll it out, starting with a canary host.

    The other hosts follow in batches. Old worker nodes keep running until the new ones are ready. Running
    tasks finish on the release they started on. If the new release fails, hangs or is much slower on a task,
    all hosts return to the old release, and the exit code is 8. Ctrl-C also withdraws the new release,
    unless it is not compared with the old one (as with `stop_first`): then run the command again to finish.

    Worker nodes, schedulers and Flower also get any edits to the inventory. The servers need `cluster up`.

    \b
    Examples:
      clusterkit cluster release --cluster lab
      clusterkit cluster release --cluster lab --canary h5 --serial 2
      clusterkit cluster release --cluster lab --source git+https://example.org/app@v2
      clusterkit cluster release --cluster lab --app-source "apache-superset==6.1.0 + ../settings"
    """
    from clusterkit.ops.operations.release import rollout

    loaded = load_deployed(cluster)
    options = rollout.RolloutOptions(
        canary, serial, allow_missing, force, skip_unreachable, allow_stopped, verbose
    )
    rolled = rollout.release(loaded, stderr, source=source, options=options)
    _show(rolled, as_json=as_json)


@locking
def rollback(
    release_id: Annotated[
        str, typer.Argument(metavar="RELEASE", help="Release ID. Default: the previous one.")
    ] = "",
    cluster: ClusterName = DEFAULT_CLUSTER,
    canary: Canary = "",
    serial: Serial = 0,
    allow_missing: AllowMissing = False,
    force: Force = False,
    skip_unreachable: SkipUnreachable = False,
    verbose: Verbose = False,
    as_json: Json = False,
) -> None:
    """Roll back to the previous release, or to a given one.

    Uses the same rollout as `cluster release`, without a build and without comparing the releases. The
    inventory is not rolled back: worker nodes, schedulers and Flower get it as it is now.

    \b
    Examples:
      clusterkit cluster rollback --cluster lab
      clusterkit cluster rollback 1f0c2a9b7d3e --cluster lab
    """
    from clusterkit.ops.operations.release import rollout

    loaded = load_deployed(cluster)
    options = rollout.RolloutOptions(canary, serial, allow_missing, force, skip_unreachable, verbose=verbose)
    rolled = rollout.rollback(loaded, stderr, release_id=release_id, options=options)
    _show(rolled, as_json=as_json)


def releases(cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """List the releases, their outcomes and the hosts that run them.

    \b
    Examples:
      clusterkit cluster releases --cluster lab
      clusterkit cluster releases --json | jq '.[] | select(.current) | .entry.id'
    """
    from clusterkit.ops.cli import views
    from clusterkit.ops.operations.release import rollout

    loaded = load_deployed(cluster)
    releases = rollout.known(loaded)
    if as_json:
        print_json(releases)
    else:
        views.show_releases(loaded, releases, stdout)


def _show(rolled: RolloutResult, *, as_json: bool) -> None:
    from clusterkit.ops.operations.release import rollout

    if as_json:
        print_json(rolled)
    else:
        rollout.show(rolled, stdout)
