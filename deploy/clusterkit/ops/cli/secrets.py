"""The command ``clusterkit secrets list``, which lists the app's secrets without their values."""

from clusterkit.ops.cli.console import print_json, print_line, stdout
from clusterkit.ops.cli.options import ClusterName, Json, command_group, load
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.cli import views
lazy from clusterkit.ops.state.credentials import variable_changes

commands = command_group("List the app's secrets, without their values.")


@commands.command("list")
def list_secrets(cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """List each secret's source, services and last change.

    The services listed are those that receive the secret. Secret values are never read or shown.

    \b
    Examples:
      clusterkit secrets list --cluster lab
    """
    loaded = load(cluster, containers=True)
    secrets = variable_changes.secrets_of(loaded)
    if as_json:
        print_json(secrets)
    elif secrets:
        views.show_secrets(loaded, secrets, stdout)
    else:
        others = ", other than the variables of `env_file`" if loaded.env_file else ""
        print_line(f"the app has no secrets on cluster {loaded.name}{others}")
