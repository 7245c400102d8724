"""The ``clusterkit producer`` commands, which manage the credentials of programs that send tasks."""

from pathlib import Path
from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_export, print_json, print_rotation, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Finish, Json, Revoke, command_group, load, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.cli import views
lazy from clusterkit.ops.operations.access import producers
lazy from clusterkit.ops.operations.access.rotate import passwords

commands = command_group("Manage credentials of programs that submit tasks.")

Name = Annotated[str, typer.Argument(metavar="NAME", help="Producer name from the inventory.")]


@commands.command("list")
def list_producers(cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """List the producers and their permissions.

    A producer is an account for a program that sends tasks. The list includes the two built-in accounts.

    \b
    Examples:
      clusterkit producer list --cluster lab
    """
    loaded = load(cluster, containers=True)
    if as_json:
        print_json([producer.model_dump() for producer in loaded.all_producers])
    else:
        views.show_producers(loaded, stdout)


@commands.command()
def export(
    name: Name,
    out: Annotated[Path, typer.Argument(metavar="OUT", file_okay=False, help="Folder to write to.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Export the files a producer needs on another machine.

    Writes the producer's passwords, the CA certificate, the client library, Celery settings and a README.

    \b
    Examples:
      clusterkit producer export web /tmp/web --cluster lab
    """
    loaded = load_deployed(cluster, containers=True)
    written = producers.export(loaded, name, out)
    if not loaded.firewall:
        note = ""
    elif loaded.client_networks:
        note = f"the firewall allows {', '.join(loaded.client_networks)} (`client_networks`)"
    else:
        up = loaded.command("up")
        note = (
            "the firewall allows only the cluster's hosts and its operators' machines:"
            f" add any other machine to `client_networks`, then run {up}"
        )
    then = f"copy the folder to the producer's machine and follow {out}/README.md"
    print_export(loaded, written, note, then, as_json=as_json)


@commands.command()
@locking
def rotate(
    name: Name, cluster: ClusterName = DEFAULT_CLUSTER, finish: Finish = False, revoke: Revoke = False
) -> None:
    """Replace a producer's passwords.

    The old passwords stay valid until you have deployed a new export and use --finish. No service is
    restarted and no other account is affected.

    \b
    Examples:
      clusterkit producer rotate web --cluster lab
      clusterkit producer rotate web --cluster lab --finish
      clusterkit producer rotate web --cluster lab --revoke   # after a leak
    """
    loaded = load_deployed(cluster)
    passwords(loaded, [producers.find(loaded, name).user], stderr, finish=finish, revoke=revoke)
    second_step = "" if finish or revoke else loaded.command("producer rotate", name, "--finish")
    print_rotation(loaded.command("producer export", name, "OUT"), second_step, finish=finish)
