"""The ``clusterkit app`` commands, which manage the further apps on a cluster's servers."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_export, print_line, print_rotation, stderr
from clusterkit.ops.cli.options import ClusterName, Finish, Json, Revoke, command_group, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER

commands = command_group("Share the cluster's servers with further apps.")

Name = Annotated[str, typer.Argument(metavar="NAME", help="App name from the inventory's `apps`.")]


@commands.command()
def export(
    name: Name,
    out: Annotated[Path, typer.Argument(metavar="OUT", file_okay=False, help="The app's inventory folder.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Export an app's URLs and the CA to its inventory.

    The URLs contain passwords. They are written to a secrets file that Git ignores, and are never printed.

    \b
    Examples:
      clusterkit app export billing ../billing/deploy/clusters/production --cluster lab
    """
    from clusterkit.ops.operations.access import apps

    loaded = load_deployed(cluster)
    written = apps.export(loaded, name, out)
    allowed = ", ".join(apps.find(loaded, name).networks) or "only this cluster's operators"
    note = f"the firewall allows {allowed} (the app's `networks`)" if loaded.firewall else ""
    then = "\n  ".join(["set these keys in the app's inventory, and deploy it:", *apps.settings(loaded)])
    print_export(loaded, written, note, then, as_json=as_json)


@commands.command()
@locking
def rotate(
    name: Name, cluster: ClusterName = DEFAULT_CLUSTER, finish: Finish = False, revoke: Revoke = False
) -> None:
    """Replace an app's passwords.

    The old passwords stay valid until you have deployed the app with a new export and use --finish.

    \b
    Examples:
      clusterkit app rotate billing --cluster lab
      clusterkit app rotate billing --cluster lab --finish
    """
    from clusterkit.ops.operations.access import apps
    from clusterkit.ops.operations.access.rotate import passwords

    loaded = load_deployed(cluster)
    passwords(loaded, [apps.find(loaded, name).user], stderr, finish=finish, revoke=revoke)
    second_step = "" if finish or revoke else loaded.command("app rotate", name, "--finish")
    print_rotation(loaded.command("app export", name, "OUT"), second_step, finish=finish)


@commands.command()
@locking
def remove(
    name: Annotated[str, typer.Argument(metavar="NAME", help="An app that you have deleted from `apps`.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    discard: Annotated[bool, typer.Option("--discard", help="Also delete its queues and tasks.")] = False,
) -> None:
    """Delete an app's virtual host, login and result store.

    Refuses while the app has queues: run `cluster destroy` with the app's own inventory first.

    \b
    Examples:
      clusterkit app remove billing --cluster lab
    """
    from clusterkit.ops.operations.access import apps

    loaded = load_deployed(cluster)
    apps.remove(loaded, name, stderr, discard=discard)
    print_line(f"app {name} was removed")
    if loaded.on_hosts:
        print_line(f"next      {loaded.command('cluster up')}, which closes the firewall to its networks")
