"""``clusterkit producer``: programs on other machines that submit tasks, and what they need."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from clusterkit.ops.cli.options import ClusterName, Json, brought_up, load, print_json, stderr, stdout
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER

commands = typer.Typer(
    no_args_is_help=True,
    rich_markup_mode=None,
    help="Programs elsewhere that submit tasks, and their rights.",
)

Name = Annotated[str, typer.Argument(metavar="NAME", help="The producer, as the inventory names it.")]


@commands.command("list", short_help="List who may submit tasks, and what else they may.")
def list_producers(cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """List the producers of the inventory, and the two that each cluster has on the control machine.

    \b
    Examples:
      clusterkit producer list --cluster lab
    """
    from clusterkit.ops.cli import views

    loaded = load(cluster, containers=True)
    if as_json:
        print_json([one.model_dump() for one in loaded.all_producers])
    else:
        views.show_producers(loaded, stdout)


@commands.command(short_help="Write what a producer needs on another machine.")
def export(
    name: Name,
    out: Annotated[Path, typer.Argument(metavar="OUT", file_okay=False, help="Folder to write to.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Write what a producer needs on another machine: passwords, certificate, library, and a README.

    \b
    Examples:
      clusterkit producer export web /tmp/web --cluster lab
    """
    from clusterkit.ops.operations import producers

    loaded = brought_up(cluster, containers=True)
    written = producers.export(loaded, name, out)
    if as_json:
        print_json([str(path) for path in written])
        return
    for path in written:
        stdout.print(path, highlight=False, soft_wrap=True)
    if not loaded.tls:
        remark = f"cluster {loaded.name} is private to this machine: programs elsewhere do not reach it"
    elif not loaded.client_networks:
        remark = "the firewall lets no client in: add the machine to `client_networks`, and make cluster-up"
    else:
        remark = f"the firewall lets in {', '.join(loaded.client_networks)} (`client_networks`)"
    stdout.print(f"note      {remark}", highlight=False, soft_wrap=True)
    stdout.print(
        f"next      copy the folder to the machine; {out}/README.md goes on", highlight=False, soft_wrap=True
    )


@commands.command(short_help="Give a producer new passwords; others are not touched.")
def rotate(name: Name, cluster: ClusterName = DEFAULT_CLUSTER) -> None:
    """Give a producer new passwords. No service is restarted, and no other user is touched.

    Connections that it has stay until they end; to end them, too, take the producer out of the inventory.

    \b
    Examples:
      clusterkit producer rotate web --cluster lab
    """
    from clusterkit.ops.operations import producers

    loaded = brought_up(cluster)
    producers.rotate(loaded, name, stderr)
    stdout.print(f"{name} has new passwords", highlight=False)
    again = loaded.make("producer-export", NAME=name, OUT="...")
    stdout.print(f"next      {again}, and copy the files to where it runs", highlight=False, soft_wrap=True)
