"""The command `cluster plan`."""

import typer
from rich.text import Text

from clusterkit.ops.cli.console import print_json, print_line, stderr, stdout
from clusterkit.ops.cli.options import AllowMissing, ChangeServer, ClusterName, Json, load_changed
from clusterkit.ops.common.errors import ChangesPendingError
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.operations.deploy import plan as planning

_STYLES = {"add": "green", "remove": "red", "restart": "yellow", "replace": "yellow"}


def plan(
    cluster: ClusterName = DEFAULT_CLUSTER,
    allow_missing: AllowMissing = False,
    change_server: ChangeServer = None,
    as_json: Json = False,
) -> None:
    """Show what a deployment would change.

    Changes nothing and takes no lock. Exits with 0 if the cluster matches the inventory and the app, and with
    17 if `up` would change it. Any other exit code is an error.

    \b
    Examples:
      clusterkit cluster plan
      clusterkit cluster plan --cluster lab --json | jq '.changes[] | select(.kind == "broker")'
    """
    loaded = load_changed(cluster, change_server, yes=True, pool="")
    planned = planning.plan(loaded, stderr, allow_missing=allow_missing)
    if as_json:
        print_json(planned)
    else:
        verdict = f"no changes: cluster {loaded.name} is up to date, with release {planned.release}"
        if planned.changes:
            columns = ("action", "kind", "name", "hosts", "detail")
            table = new_table(f"Plan for cluster {loaded.name}", *columns, whole=columns[:2])
            for change in planned.changes:
                cells = (change.kind, change.name, ", ".join(change.hosts), change.detail)
                table.add_row(Text(change.action, _STYLES.get(change.action, "")), *map(Text, cells))
            stdout.print(table)
            verdict = f"{len(planned.changes)} change(s) pending. To apply: {loaded.command('up')}"
        for line in (*(f"note: {note}" for note in planned.notes), verdict):
            print_line(line)
    if planned.changes:
        raise typer.Exit(ChangesPendingError.exit_code)  # a result, so no error message
