"""``clusterkit cluster autoscale``."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Annotated

import typer

from clusterkit.ops.cli.console import print_json, print_line, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, load_deployed
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER

if TYPE_CHECKING:
    from clusterkit.ops.operations.autoscale import Scaled


def autoscale(
    cluster: ClusterName = DEFAULT_CLUSTER,
    remove: Annotated[
        str, typer.Option(metavar="HOST", help="Drain and remove this autoscaled host now.")
    ] = "",
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Show the decision without acting on it.")
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Add hosts even if one recently failed to join.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Add or remove worker hosts to match the load.

    Samples the load for 30 s, then adds hosts if tasks wait too long or removes an idle one. Run it from a
    timer. The commands under `autoscale` in the inventory create and delete the machines. A host is drained
    before removal. Hosts listed in hosts.yml are never removed.

    \b
    Examples:
      clusterkit cluster autoscale --cluster prod --dry-run
      clusterkit cluster autoscale --cluster prod --remove auto2   # before a spot instance is reclaimed
    """
    from clusterkit.ops.operations.autoscale import Autoscaler

    loaded = load_deployed(cluster)
    scaler = Autoscaler(loaded, stderr, dry_run=dry_run)
    done = scaler.remove(remove) if remove else scaler.run(force=force)
    if as_json:
        print_json({"cluster": loaded.name, "dry_run": dry_run, **done.to_json()})
    else:
        _show(loaded.name, done, dry_run=dry_run)


def _show(cluster: str, done: Scaled, *, dry_run: bool) -> None:
    from clusterkit.ops.cli.views import duration

    numbers = ("hosts", "slots", "busy", "waiting", "wait")
    table = new_table(f"Cluster {cluster}", "node", *numbers, right=numbers)
    for one in done.nodes:
        counts = (len(one.slots), sum(one.slots.values()), one.busy, one.waiting)
        wait = duration(round(one.wait)) if one.wait < math.inf else "unknown"
        table.add_row(one.node, *(f"{count:,.0f}" for count in counts), wait)
    if done.nodes:
        stdout.print(table)
    hosts = {
        "would remove" if dry_run else "removed": done.removed,
        "would add" if dry_run else "added": done.added,
        "draining": [f"{host} (a later run removes it)" for host in done.draining],
    }
    lines = {what: ", ".join(names) for what, names in hosts.items() if names} or {"hosts": "unchanged"}
    for what, text in {**lines, "why": done.why}.items():
        print_line(f"{what:13} {text}", markup=False)
