"""The ``clusterkit alerts`` commands, which test the receivers, and list and silence alerts."""

from typing import Annotated

import typer
from rich.text import Text

from clusterkit.ops.cli.console import print_json, print_line, single_phase, stdout
from clusterkit.ops.cli.options import ClusterName, Json, command_group, load_deployed
from clusterkit.ops.common.errors import ClusterUnhealthyError
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError
lazy from clusterkit.ops.config import monitoring
lazy from clusterkit.ops.remote import alertmanager
lazy from clusterkit.ops.state import audit, lock
lazy from clusterkit.runtime.monitor.queues.dead_message import readable
lazy from clusterkit.runtime.monitor.timetable import relative

commands = command_group("Test the receivers of alerts, and list and silence alerts.")


def _print_table(title: str, columns: tuple[str, ...], rows: list[list[str]]) -> None:
    table = new_table(title, *columns, whole=columns[:1])
    for row in rows:
        table.add_row(*(Text(readable(cell)) for cell in row))
    stdout.print(table if rows else f"no {title.lower()}")


@commands.command("test")
def send_test(
    cluster: ClusterName = DEFAULT_CLUSTER,
    timeout: Annotated[float, typer.Option(min=1, help="Seconds to wait for the receivers.")] = 45.0,
    as_json: Json = False,
) -> None:
    """Send a test alert, and show whether each receiver accepted it.

    Each monitor sends one to every receiver, including those that page someone, and calls the heartbeat.
    Exits with 7 unless all of them accept it.

    \b
    Examples:
      clusterkit alerts test --cluster lab
    """
    loaded = load_deployed(cluster, containers=True, connects=False)
    monitors = alertmanager.monitors(loaded)
    if nobody := monitoring.tells_nobody(loaded):
        raise ClusterUnhealthyError(nobody, next_step=monitoring.ADD_RECEIVER)
    with single_phase(f"cluster {loaded.name}: alerts", "Test alert"):
        outcomes = alertmanager.test(monitors, timeout)
    if as_json:
        print_json(outcomes)
    else:
        rows = [[outcome.receiver, outcome.monitor, outcome.error or "accepted"] for outcome in outcomes]
        _print_table("Test alert", ("receiver", "monitor", "outcome"), sorted(rows))
    if failed := sorted({outcome.receiver for outcome in outcomes if outcome.error}):
        raise ClusterUnhealthyError(
            f"the test alert did not reach {', '.join(failed)}",
            next_step=f"correct `alerts` or its secrets, run {loaded.command('up')}, and test again",
        )


@commands.command("list")
def list_alerts(cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """Show the firing alerts and the silences.

    \b
    Examples:
      clusterkit alerts list --cluster lab
    """
    loaded = load_deployed(cluster, containers=True, connects=False)
    listing = alertmanager.listing(alertmanager.answering(alertmanager.monitors(loaded)))
    if as_json:
        print_json(listing)
        return
    rows = [
        [
            alert["name"],
            alert["severity"] + (", silenced" if alert["silenced"] else ""),
            relative(alert["since"]),
            alert["summary"],
        ]
        for alert in listing["alerts"]
    ]
    _print_table("Alerts", ("alert", "severity", "began", "summary"), rows)
    rows = [
        [
            entry["id"],
            ", ".join(entry["labels"].values()),
            relative(entry["until"]),
            entry["who"],
            entry["reason"],
        ]
        for entry in listing["silences"]
    ]
    _print_table("Silences", ("id", "alert", "ends", "by", "reason"), rows)


@commands.command()
def silence(
    alert: Annotated[str, typer.Argument(help="The alert's name. Default: all pages and tickets.")] = "",
    cluster: ClusterName = DEFAULT_CLUSTER,
    duration: Annotated[str, typer.Option("--for", help="How long, such as 30m, 2h or 1d.")] = "2h",
    reason: Annotated[str, typer.Option(help="Reason to show in `alerts list`.")] = "",
    end: Annotated[str, typer.Option(metavar="ID", help="Instead, end this silence now.")] = "",
    as_json: Json = False,
) -> None:
    """Stop sending alerts for a while, such as during maintenance.

    The heartbeat continues.

    \b
    Examples:
      clusterkit alerts silence --cluster lab --for 2h --reason 'new disks'
      clusterkit alerts silence ClusterkitBacklogGrows --cluster lab --for 1d --reason 'import'
      clusterkit alerts silence --cluster lab --end 8f6c0d52-5c1e-4b7a-9d3f-2a41e07b6c19
    """
    if bool(reason) == bool(end) or (alert and end):
        raise BadInputError("give either --reason for a new silence, or only --end ID")
    loaded = load_deployed(cluster, containers=True, connects=False)
    monitor, *_ = alertmanager.answering(alertmanager.monitors(loaded))
    with lock.audited(loaded):
        if not end:
            silence_id = alertmanager.silence(monitor, alert, duration, reason, audit.person())
        elif end in {entry["id"] for entry in alertmanager.listing([monitor])["silences"]}:
            monitor.amtool("silence", "expire", end)
        else:
            raise BadInputError(f"no silence has the id {end!r}", next_step=loaded.command("alerts list"))
    if as_json:
        print_json({"id": end or silence_id})
    elif end:
        print_line(f"ended silence {end}")
    else:
        print_line(f"silenced {alert or 'all pages and tickets'} for {duration}")
        print_line(f"to end it sooner: {loaded.command('alerts silence', '--end', silence_id)}")
