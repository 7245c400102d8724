"""The ``clusterkit schedule`` commands, which list periodic tasks and run one now."""

from typing import Annotated

import typer
from rich.text import Text

from clusterkit.ops.cli.console import print_json, print_line, stdout
from clusterkit.ops.cli.options import ClusterName, Json, command_group, load_deployed
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.attempts import word
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.remote import session
lazy from clusterkit.ops.remote.actions import recorded
lazy from clusterkit.runtime.monitor import timetable
lazy from clusterkit.runtime.monitor.queues.dead_message import readable
lazy from clusterkit.runtime.monitor.timetable import read, relative

commands = command_group("List periodic tasks, and run one now.")


@commands.command("list")
def list_entries(cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """Show each periodic task's rule, last run, last success and next run.

    \b
    Examples:
      clusterkit schedule list
    """
    with session.store(load_deployed(cluster, containers=True)) as store:
        schedule = read(store)
    if as_json:
        print_json(schedule)
        return
    columns = ("name", "task", "rule", "time zone", "last run", "outcome", "last success", "next run")
    table = new_table("Periodic tasks", *columns, whole=("name",))
    for entry in schedule["entries"]:
        last = relative(entry["last_run"]) if entry["last_run"] else "never"
        success = relative(entry["last_success"]) if entry["last_success"] else "none"
        if entry["missed"]:
            success += f" (missed a run {relative(entry['due'])})"
        due = (
            relative(entry["next_run"])
            if entry["next_run"]
            else "unknown"
            if entry["enabled"]
            else "disabled"
        )
        cells = (entry["name"], entry["task"], entry["rule"], entry["timezone"], last, word(entry["outcome"]))
        table.add_row(*(Text(readable(cell)) for cell in (*cells, success, due)))
    stdout.print(table if schedule["entries"] else "no periodic tasks")
    for line in (f"active scheduler: {schedule['scheduler'] or 'none'}", *schedule["notes"]):
        print_line(readable(line))


@commands.command()
def run(
    entry: Annotated[str, typer.Argument(help="The periodic task's name in the schedule.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Send a periodic task now, without moving its schedule.

    The active scheduler sends the task, even if it is disabled. Fails if no scheduler does so within 45 s.

    \b
    Examples:
      clusterkit schedule run echo-every-minute
    """
    loaded = load_deployed(cluster, containers=True)
    with recorded(loaded, "run", entry) as action, session.store(loaded) as store:
        task_id = timetable.run(store, entry)
        action.conclude(timetable.sent(entry, task_id))
    if as_json:
        print_json({"name": entry, "id": task_id})
    else:
        print_line(f"sent {entry} as task {task_id}")
