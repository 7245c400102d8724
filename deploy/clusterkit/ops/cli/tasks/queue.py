"""The ``clusterkit queue`` commands, which list, pause, dump, load or remove a queue."""

from pathlib import Path
from typing import Annotated

import typer

from clusterkit.ops.cli.console import print_json, print_line, single_phase, stdout
from clusterkit.ops.cli.options import ClusterName, Json, command_group, load_deployed
from clusterkit.ops.cli.tasks import pause
from clusterkit.ops.cli.waiting import locking
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.actions import Outcome, Result
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.cli.tasks.reporting import reported
lazy from clusterkit.ops.queues import dump as dumping
lazy from clusterkit.ops.queues import removal
lazy from clusterkit.ops.remote import session
lazy from clusterkit.ops.state.lock import audited, cluster_lock
lazy from clusterkit.runtime.contract.pauses import Pause
lazy from clusterkit.runtime.monitor.queue_overview import NUMBERS, SHORT_HEADINGS, cell, read, shown

commands = command_group("List, pause, resume, dump, load and remove queues.")


@commands.command("list")
def list_queues(cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """Show each queue's tasks, rates and wait.

    Shows the numbers of Flower's Queues page. Rates are averages of the last minute.

    \b
    Examples:
      clusterkit queue list
      clusterkit queue list --json | jq '.queues[] | {name, ready, wait}'
    """
    loaded = load_deployed(cluster, containers=True)
    with session.store(loaded) as store:
        broker = session.monitor(loaded)
        overview = read(broker.get, store, [*loaded.queues], broker.vhost)
    if as_json:
        print_json(overview)
        return
    table = new_table("Queues", "queue", *SHORT_HEADINGS, right=SHORT_HEADINGS, whole=("queue",))
    for queue in overview["queues"]:
        table.add_row(queue["name"], *(cell(queue, key) for key in NUMBERS))
    stdout.print(table, f"delayed tasks of all queues: {shown('delayed', overview['delayed'])}")
    for note in (
        "rates are averages of the last minute",
        *overview["problems"],
        *(
            f"queue {queue['name']} is late: {queue['reason']}"
            for queue in overview["queues"]
            if queue["reason"]
        ),
        *(Pause(**queue["paused"]) for queue in overview["queues"] if queue["paused"]),
    ):
        stdout.print(str(note), markup=False, highlight=False, soft_wrap=True)


commands.command()(pause.pause)
commands.command()(pause.resume)


@commands.command()
def dump(
    queue: Annotated[str, typer.Argument(help="The queue to empty, or celery.delayed.")],
    file: Annotated[Path, typer.Argument(dir_okay=False, help="The file to create.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Move all messages of a queue into a file.

    Messages are written to disk before they are acknowledged. Active workers keep consuming from the queue.
    If the command is killed, the last 500 messages may be in both the file and the queue.
    Delayed tasks are not in their queue yet: celery.delayed dumps those of all queues, with their times.

    \b
    Examples:
      clusterkit queue dump cpu cpu.jsonl
      clusterkit queue dump celery.dead dead.jsonl
      clusterkit queue dump celery.delayed delayed.jsonl
    """
    loaded = load_deployed(cluster, containers=True)
    title = f"cluster {loaded.name}: dump queue {queue}"
    with audited(loaded), single_phase(title, "Dump") as doing:
        taken = dumping.dump(loaded, queue, file, doing)
    if as_json:
        print_json({"queue": queue, "file": str(file), "messages": taken})
    else:
        print_line(
            f"{counted(taken, 'message')} of queue {queue} saved in {file}. To restore them:"
            f" {loaded.command('queue load', file)}"
        )
        if queue in loaded.queues:
            print_line(f"Delayed tasks are not included; to save them, dump the queue {dumping.DELAYED}.")


@commands.command("load")
def load_file(
    file: Annotated[
        Path, typer.Argument(exists=True, dir_okay=False, help="A file from `queue dump` or `failed drop`.")
    ],
    queue: Annotated[str, typer.Option("--queue", help="Destination. Default: the original queue.")] = "",
    force: Annotated[bool, typer.Option("--force", help="Accept a truncated file.")] = False,
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Publish the messages in a dump file to a queue.

    Validates the file first, and waits for the broker to confirm each message. Progress is saved in
    FILE.loaded, so a second run resumes. If the command is killed, one message may be sent twice. A file from
    an interrupted `queue dump` is rejected, because its last messages may still be in the original queue.

    \b
    Examples:
      clusterkit queue load cpu.jsonl
      clusterkit queue load cpu.jsonl --queue io
    """
    loaded = load_deployed(cluster, containers=True)
    title = f"cluster {loaded.name}: load {file}"
    with reported(loaded, "restore") as (entry, reporter), single_phase(title, "Load") as doing:
        done = dumping.load(loaded, file, queue, doing, force=force, on_task=reporter.add)
        entry.conclude(
            Result(Outcome.DONE, f"Published {counted(done.now, 'message')} to queue {done.queue}.")
        )
    if as_json:
        print_json(
            {"queue": done.queue, "file": str(file), "messages": done.now, "before": done.before}
            | {"complete": done.complete}
        )
        return
    earlier = f", {done.before} were loaded earlier" if done.before else ""
    print_line(f"{counted(done.now, 'message')} published to queue {done.queue}{earlier}")


@commands.command()
@locking
def remove(
    queue: Annotated[str, typer.Argument(help="The queue to remove.")],
    to: Annotated[str, typer.Option("--to", help="The queue that receives its messages.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Move an obsolete queue's messages, then delete the queue.

    Remove the queue from the inventory first. The queue's delayed tasks are moved too. Fails while a worker
    node consumes from the queue or runs one of its tasks. If the command is killed, one message may be in
    both the old queue and the destination queue.

    \b
    Examples:
      clusterkit queue remove cpu --to compute
    """
    loaded = load_deployed(cluster, containers=True)
    title = f"cluster {loaded.name}: remove queue {queue}"
    with cluster_lock(loaded), single_phase(title, "Move") as doing:
        moved = removal.remove(loaded, queue, to, doing)
    if as_json:
        print_json({"queue": queue, "to": to, "messages": moved})
    else:
        print_line(f"deleted queue {queue}; moved {counted(moved, 'message')} to queue {to}")
