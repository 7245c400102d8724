"""The ``clusterkit worker`` commands, which size worker nodes and set up external ones."""

from pathlib import Path
from typing import Annotated

import typer

from clusterkit.ops.cli import scale
from clusterkit.ops.cli.console import print_export, print_rotation, stderr
from clusterkit.ops.cli.options import ClusterName, Finish, Json, Revoke, command_group, load_deployed
from clusterkit.ops.cli.waiting import locking
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.operations.access import external
lazy from clusterkit.ops.operations.access.rotate import passwords

commands = command_group("Scale and tune worker nodes, and export external ones.")
commands.command()(scale.scale)
commands.command()(scale.tune)

Name = Annotated[str, typer.Argument(metavar="NODE", help="Name of an external node, or `scheduler`.")]


@commands.command()
def export(
    node: Name,
    out: Annotated[Path, typer.Argument(metavar="OUT", file_okay=False, help="Folder to write to.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Export the files from which an external node starts.

    Writes the runtime's wheel, the node's own passwords and settings, the CA certificate and examples.

    \b
    Examples:
      clusterkit worker export web /tmp/web --cluster lab
    """
    loaded = load_deployed(cluster)
    written = external.export(loaded, node, out)
    note, up = "", loaded.command("up")
    if loaded.firewall and not loaded.worker_networks:
        note = f"add the node's network to `worker_networks` for the firewall, then run {up}"
    then = "install the wheel beside the app, and start it: docs/howto/external-workers.md"
    print_export(loaded, written, note, then, as_json=as_json)


@commands.command()
@locking
def rotate(
    node: Name, cluster: ClusterName = DEFAULT_CLUSTER, finish: Finish = False, revoke: Revoke = False
) -> None:
    """Replace an external node's passwords.

    The old passwords stay valid until you have deployed a new export and use --finish. With --revoke, the
    node's unfinished tasks are requeued, and its replicas run no task until they get a new export.

    \b
    Examples:
      clusterkit worker rotate web --cluster lab
      clusterkit worker rotate web --cluster lab --finish
      clusterkit worker rotate web --cluster lab --revoke   # after a leak
    """
    loaded = load_deployed(cluster)
    passwords(loaded, external.accounts(loaded, node), stderr, finish=finish, revoke=revoke)
    second_step = "" if finish or revoke else loaded.command("worker rotate", node, "--finish")
    print_rotation(loaded.export_command(node), second_step, finish=finish)
