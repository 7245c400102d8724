"""``clusterkit secrets``: which secrets the app has. No command shows a value."""

from __future__ import annotations

import typer

from clusterkit.ops.cli.options import ClusterName, Json, load, print_json, stdout
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER

commands = typer.Typer(no_args_is_help=True, rich_markup_mode=None, help="The app's secrets, without values.")


@commands.callback()
def _group() -> None:
    pass  # with one command alone, typer would make it the group's


@commands.command("list", short_help="List the app's secrets: source, who gets them, last change.")
def list_secrets(cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """List the app's secrets: where each value comes from, which services get it, and when it last changed.

    No value is read or shown.

    \b
    Examples:
      clusterkit secrets list --cluster lab
    """
    from clusterkit.ops.cli import views
    from clusterkit.ops.state import variable_changes

    loaded = load(cluster, containers=True)
    found = variable_changes.secrets_of(loaded)
    if as_json:
        print_json([one.to_json() for one in found])
    elif found:
        views.show_secrets(loaded, found, stdout)
    else:
        stdout.print(f"the app has no secrets on cluster {loaded.name}", highlight=False)
