"""The commands ``clusterkit queue ...``: the work is in ``clusterkit.ops.queues``."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from clusterkit.ops.cli.options import ClusterName, Json, brought_up, print_json, stderr, stdout
from clusterkit.ops.common.progress import Progress
from clusterkit.runtime._config.cluster_file import DEFAULT_CLUSTER

commands = typer.Typer(
    no_args_is_help=True,
    rich_markup_mode=None,
    help="Queues: their messages into a file, and back; removes old ones.",
)


@commands.command(short_help="Drain a queue into a file.")
def dump(
    queue: Annotated[str, typer.Argument(help="The queue to empty.")],
    file: Annotated[Path, typer.Argument(dir_okay=False, help="A new file; it will hold every message.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Drain a queue into a file: complete messages, on the disk before the broker forgets them.

    Workers that consume from the queue take their share. Ended by force, the last 500 messages may be in
    the file and in the queue.

    \b
    Examples:
      clusterkit queue dump cpu cpu.jsonl
      clusterkit queue dump celery.dead dead.jsonl
    """
    from clusterkit.ops.queues import dump
    from clusterkit.ops.state.lock import audited

    loaded = brought_up(cluster, containers=True)
    title = f"cluster {loaded.name}: dump queue {queue}"
    with audited(loaded), Progress(title, ["Dump"], stderr) as progress:
        progress.start("Dump")
        taken = dump.dump(loaded, queue, file, progress.doing)
    if as_json:
        print_json({"queue": queue, "file": str(file), "messages": taken})
    else:
        stdout.print(
            f"{taken} messages of queue {queue} are in {file}. Back with:"
            f" {loaded.make('queue-load', FILE=file)}",
            highlight=False,
            soft_wrap=True,
        )


@commands.command("load", short_help="Put the messages of a file into a queue.")
def load_file(
    file: Annotated[Path, typer.Argument(exists=True, dir_okay=False, help="A file that dump or drop made.")],
    queue: Annotated[str, typer.Option("--queue", help="Default: where the messages came from.")] = "",
    force: Annotated[bool, typer.Option("--force", help="Also a file that breaks off.")] = False,
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Put the messages of a file into a queue, each confirmed by the broker; the file is checked first.

    How far it came is kept in FILE.loaded: the same command, run again, goes on there. The message that was
    under way when it was ended by force may be sent twice. A file that breaks off is refused: what wrote it
    was ended by force, and its last messages may have stayed in their queue.

    \b
    Examples:
      clusterkit queue load cpu.jsonl
      clusterkit queue load cpu.jsonl --queue io
    """
    from clusterkit.ops.queues import dump
    from clusterkit.ops.state.lock import audited

    loaded = brought_up(cluster, containers=True)
    title = f"cluster {loaded.name}: load {file}"
    with audited(loaded), Progress(title, ["Load"], stderr) as progress:
        progress.start("Load")
        done = dump.load(loaded, file, queue, progress.doing, force=force)
    if as_json:
        print_json(
            {"queue": done.queue, "file": str(file), "messages": done.now, "before": done.before}
            | {"complete": done.complete}
        )
        return
    earlier = f", {done.before} had been before" if done.before else ""
    stdout.print(f"{done.now} messages put into queue {done.queue}{earlier}", highlight=False, soft_wrap=True)


@commands.command(short_help="Remove a queue that left the inventory.")
def remove(
    queue: Annotated[str, typer.Argument(help="The queue to remove.")],
    to: Annotated[str, typer.Option("--to", help="The queue that gets its messages.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Remove a queue that left the inventory; its messages go to another queue, and none is lost.

    So do tasks with a delay that are for it and still on their way. Refused while a worker node takes tasks
    from it, or runs one that it had from there. Ended by force, the message that was under way may be in both
    queues.

    \b
    Examples:
      clusterkit queue remove cpu --to compute
    """
    from clusterkit.ops.queues import removal
    from clusterkit.ops.state.lock import cluster_lock

    loaded = brought_up(cluster, containers=True)
    title = f"cluster {loaded.name}: remove queue {queue}"
    with cluster_lock(loaded), Progress(title, ["Move"], stderr) as progress:
        progress.start("Move")
        moved = removal.remove(loaded, queue, to, progress.doing)
    if as_json:
        print_json({"queue": queue, "to": to, "messages": moved})
    else:
        stdout.print(f"queue {queue} is gone; {moved} messages went to queue {to}", highlight=False)
