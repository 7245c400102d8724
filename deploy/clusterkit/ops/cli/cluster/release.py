"""The commands that deploy, roll back and list releases of the app: ``clusterkit release`` etc."""

from typing import Annotated

import typer

from clusterkit.ops.cli.console import confirm_steps, print_json, stderr, stdout
from clusterkit.ops.cli.options import (
    AllowMissing,
    AllowStopped,
    ClusterName,
    Force,
    Json,
    SkipUnreachable,
    Upgrade,
    Verbose,
    Yes,
    load_deployed,
)
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.cli import views
lazy from clusterkit.ops.operations.deploy.options import Options
lazy from clusterkit.ops.operations.release import commands, listing, summary
lazy from clusterkit.ops.operations.release.summary import RolloutResult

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
    upgrade: Upgrade = False,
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

    Worker nodes, schedulers and Flower also get any edits to the inventory, and new queues are added. Other
    changes to the servers need `clusterkit up`.

    \b
    Examples:
      clusterkit release --cluster lab
      clusterkit release --cluster lab --canary h5 --serial 2
      clusterkit release --cluster lab --source git+https://example.org/app@v2
      clusterkit release --cluster lab --app-source "apache-superset==6.1.0 + ../settings"
    """
    options = Options(
        source=source,
        upgrade=upgrade,
        canary=canary,
        serial=serial,
        allow_missing=allow_missing,
        force=force,
        skip_unreachable=skip_unreachable,
        allow_stopped=allow_stopped,
        verbose=verbose,
    )
    _show(commands.release(load_deployed(cluster, pinned=False), stderr, options), as_json=as_json)


@locking
def rollback(
    release_id: Annotated[
        str, typer.Argument(metavar="RELEASE", help="Release ID. Default: the previous one.")
    ] = "",
    cluster: ClusterName = DEFAULT_CLUSTER,
    code_only: Annotated[
        bool, typer.Option("--code-only", help="Keep the inventory's variables, pools and limits.")
    ] = False,
    canary: Canary = "",
    serial: Serial = 0,
    allow_missing: AllowMissing = False,
    force: Force = False,
    skip_unreachable: SkipUnreachable = False,
    yes: Yes = False,
    verbose: Verbose = False,
    as_json: Json = False,
) -> None:
    """Roll back to the previous release, or to a given one.

    Restores the code, the plain variables, and each node's pool and limits. Secrets, concurrency, hosts,
    queues, servers and logins stay as the inventory has them, and migrations are not undone. Repeating an
    unfinished rollback finishes it; after a finished one, the next goes further back. Asks for confirmation
    if the release had a secret that is gone.

    \b
    Examples:
      clusterkit rollback --cluster lab
      clusterkit rollback 1f0c2a9b7d3e --cluster lab
    """
    options = Options(
        release=release_id,
        code_only=code_only,
        canary=canary,
        serial=serial,
        allow_missing=allow_missing,
        force=force,
        skip_unreachable=skip_unreachable,
        verbose=verbose,
    )

    def confirm(warning: str) -> None:
        confirm_steps(warning, "a rollback without the release's secrets needs your confirmation", yes=yes)

    _show(commands.rollback(load_deployed(cluster, pinned=False), stderr, options, confirm), as_json=as_json)


def releases(cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """List the releases, their outcomes and the hosts that run them.

    \b
    Examples:
      clusterkit cluster releases --cluster lab
      clusterkit cluster releases --json | jq '.[] | select(.current) | .entry.id'
    """
    loaded = load_deployed(cluster)
    releases = listing.known(loaded)
    if as_json:
        print_json(releases)
    else:
        views.show_releases(loaded, releases, stdout)


def _show(rolled: RolloutResult, *, as_json: bool) -> None:
    if as_json:
        print_json(rolled)
    else:
        summary.show(rolled, stdout)
