"""``clusterkit cluster autoscale``: as many worker hosts as the work takes."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Annotated

import typer

from clusterkit.ops.cli.options import ClusterName, Json, brought_up, print_json, stderr, stdout
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER

if TYPE_CHECKING:
    from clusterkit.ops.operations.autoscale import Scaled


def autoscale(
    cluster: ClusterName = DEFAULT_CLUSTER,
    remove: Annotated[
        str, typer.Option(metavar="HOST", help="Drain and remove this added host now, whatever the work.")
    ] = "",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only say what would be done.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Add hosts also soon after one failed to join.")
    ] = False,
    as_json: Json = False,
) -> None:
    """Look at the work for half a minute; add worker hosts if tasks wait too long, or remove a spare one.

    It is meant for a timer. Your own commands get and remove the machines: `autoscale` in the inventory.
    A host is drained before it is removed, and those of hosts.yml always stay.

    \b
    Examples:
      clusterkit cluster autoscale --cluster prod --dry-run
      clusterkit cluster autoscale --cluster prod --remove auto2   # the cloud is about to take it back
    """
    from clusterkit.ops.operations.autoscale import Autoscaler

    loaded = brought_up(cluster)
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
        figures = (len(one.slots), sum(one.slots.values()), one.busy, one.waiting)
        wait = duration(round(one.wait)) if one.wait < math.inf else "unknown"
        table.add_row(one.node, *(f"{figure:,.0f}" for figure in figures), wait)
    if done.nodes:
        stdout.print(table)
    hosts = {
        "would remove" if dry_run else "removed": done.removed,
        "would add" if dry_run else "added": done.added,
        "draining": [f"{host} (a later run removes it)" for host in done.draining],
    }
    lines = {what: ", ".join(names) for what, names in hosts.items() if names} or {
        "hosts": "stay as they are"
    }
    for what, text in {**lines, "why": done.why}.items():
        stdout.print(f"{what:13} {text}", markup=False, highlight=False, soft_wrap=True)
