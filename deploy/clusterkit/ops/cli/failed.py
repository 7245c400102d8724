"""The ``clusterkit failed`` commands, which list, show, retry and drop failed tasks.

They select, replay and drop through the code of ``clusterkit dlq``, and differ in the fields that they show.
"""

from __future__ import annotations

from collections import deque
from dataclasses import asdict, replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.text import Text

from clusterkit.ops.cli import dlq
from clusterkit.ops.cli.console import print_json, print_line, stdout
from clusterkit.ops.cli.options import ClusterName, Json, Yes, command_group, load_deployed
from clusterkit.runtime._queues.dead_message import (
    DEAD,
    FAILURES,
    HIDDEN,
    DeadLetter,
    Groups,
    Selection,
    readable,
)
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from datetime import datetime

    from clusterkit.ops.inventory.model import Cluster

#: Default number of failed tasks listed.
_LIMIT = 20
_failed = partial(Selection, source=FAILURES)

commands = command_group("List, retry and drop failed tasks.")

Names = Annotated[list[str] | None, typer.Argument(metavar="[ID]...", help="Task IDs or ID prefixes.")]
Error = Annotated[str, typer.Option("--error", help="Filter by text in the exception's class or message.")]
Release = Annotated[str, typer.Option("--release", help="Filter by the ID of the release that ran the task.")]
All = Annotated[bool, typer.Option("--all", help="Select all failed tasks.")]


@commands.command("list")
def list_failed(
    cluster: ClusterName = DEFAULT_CLUSTER,
    task: dlq.Task = "",
    error: Error = "",
    queue: dlq.Queue = "",
    since: dlq.Since = "",
    until: dlq.Until = "",
    release: Release = "",
    kind: dlq.Kind = "",
    search: dlq.Search = "",
    limit: Annotated[int, typer.Option(min=0, help="Maximum number to list; 0 lists all.")] = _LIMIT,
    redact: dlq.Redact = False,
    as_json: Json = False,
) -> None:
    """Count failed tasks by error, and list the newest.

    No message is removed, even if the command is killed.

    \b
    Examples:
      clusterkit failed list
      clusterkit failed list --error TimeoutError --since 2h
      clusterkit failed list --task shop.orders.confirm --limit 0 --json
    """
    from clusterkit.ops.queues import dead_letters

    selection = _failed((), task, queue, error=error, release=release, kind=kind, search=search)
    selection = selection.between(since, until)
    loaded = _load(cluster)
    groups, newest = Groups(), deque[dict[str, Any]](maxlen=limit or None)
    for _, failed in dead_letters.read(loaded, selection, dlq.warn):
        groups.add(failed)
        newest.appendleft(_to_json(failed, redact=redact))
    counted = [asdict(replace(one, error=HIDDEN) if redact else one) for one in groups.largest_first()]
    if as_json:
        print_json({"groups": counted, "failed": list(newest), "shown": len(newest), "matched": groups.total})
    elif not newest:
        print_line("no failed tasks" + ("" if selection == _failed() else " match"))
    else:
        _print_table(("count", "kind", "task", "last", "error"), counted)
        print_line("")
        _print_table(("id", "time", "queue", "task", "kind", "arguments"), newest)
        print_line(
            f"The newest {len(newest)} of {groups.total} failed tasks."
            f" Next: {loaded.command('failed show', 'ID')}, {loaded.command('failed retry')} or"
            f" {loaded.command('failed drop')}"
        )


def _print_table(columns: Sequence[str], rows: Iterable[dict[str, Any]]) -> None:
    dlq.print_table(columns, ([_cell(column, str(row[column])) for column in columns] for row in rows))


def _cell(column: str, text: str) -> str:
    if column in {"time", "last"}:
        return text[len("2026-") : len("2026-01-02T03:04:05")].replace("T", " ")
    return text


def _to_json(failed: DeadLetter, *, redact: bool) -> dict[str, Any]:
    return {
        "id": failed.name,
        "time": failed.died.isoformat() if failed.died else "",
        "queue": failed.queue,
        "task": failed.task,
        "node": failed.node,
        "release": failed.release,
        "kind": failed.kind,
        "error": HIDDEN if redact else failed.error,
        "arguments": HIDDEN if redact else failed.shown_arguments,
    }


@commands.command()
def show(
    name: Annotated[str, typer.Argument(metavar="ID", help="Task ID or ID prefix.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    redact: dlq.Redact = False,
    as_json: Json = False,
) -> None:
    """Show a failed task's arguments, error and traceback.

    Arguments that the caller hid with `argsrepr` or `kwargsrepr` stay hidden.

    \b
    Examples:
      clusterkit failed show 1adc7e9e
      clusterkit failed show 1adc7e9e --json
    """
    from clusterkit.ops.queues import dead_letters

    found = [
        _to_json(one, redact=redact)
        | {"retries": one.message.headers.get("retries") or 0}
        | {"traceback": HIDDEN if redact else one.traceback}
        for one in dead_letters.show(_load(cluster), name, dlq.warn, FAILURES)
    ]
    if as_json:
        print_json({"failed": found})
        return
    for fields in found:
        traceback = fields.pop("traceback")
        lines = [f"{key:11}{readable(str(value))}" for key, value in fields.items()]
        stdout.print(Text("\n".join([*lines, "", *map(readable, traceback.splitlines())])), soft_wrap=True)


@commands.command()
def retry(
    names: Names = None,
    cluster: ClusterName = DEFAULT_CLUSTER,
    task: dlq.Task = "",
    error: Error = "",
    queue: dlq.Queue = "",
    since: dlq.Since = "",
    until: dlq.Until = "",
    release: Release = "",
    kind: dlq.Kind = "",
    search: dlq.Search = "",
    every: All = False,
    to: dlq.To = "",
    force: dlq.Force = False,
    as_json: Json = False,
) -> None:
    """Run failed tasks again, with their IDs, arguments and callbacks.

    A task is removed from the failed tasks once the broker confirms its new message. If the task fails again,
    it is listed again. Exits with 10 if none of the selected tasks could be sent.

    With `--release`, also replays the tasks that were rejected or reached their delivery limit while that
    release ran, such as tasks that killed their process.

    \b
    Examples:
      clusterkit failed retry 1adc7e9e
      clusterkit failed retry --error ConnectionError --since 2h
      clusterkit failed retry --search "timeout tenant-7"
      clusterkit failed retry --release 1f0c2a9b7d3e
      clusterkit failed retry --all
    """
    selection = _failed(
        tuple(names or ()), task, queue, error=error, release=release, kind=kind, search=search
    )
    selection = dlq.required(selection.between(since, until), every=every)
    loaded = _load(cluster)
    dead = (
        [replace(selection, source=DEAD, periods=_periods(loaded, release))] if release and not names else []
    )
    dlq.replay_selected(loaded, selection, *dead, to=to, force=force, as_json=as_json)


def _periods(cluster: Cluster, release: str) -> tuple[tuple[datetime, datetime], ...]:
    from clusterkit.ops.state.releases import Record

    if periods := Record.load(cluster).periods(release):
        return periods
    raise BadInputError(
        f"release {release!r} is not in the history of cluster {cluster.name!r}",
        next_step=f"pass a whole release ID, as {cluster.command('failed show', 'ID')} prints it",
    )


@commands.command()
def drop(
    names: Names = None,
    cluster: ClusterName = DEFAULT_CLUSTER,
    task: dlq.Task = "",
    error: Error = "",
    queue: dlq.Queue = "",
    since: dlq.Since = "",
    until: dlq.Until = "",
    release: Release = "",
    kind: dlq.Kind = "",
    search: dlq.Search = "",
    every: All = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Remove failed tasks and save them to a file.

    `clusterkit queue load` can restore them from that file.

    \b
    Examples:
      clusterkit failed drop 1adc7e9e
      clusterkit failed drop --error ValueError --until 7d --yes
    """
    selection = _failed(
        tuple(names or ()), task, queue, error=error, release=release, kind=kind, search=search
    )
    selection = dlq.required(selection.between(since, until), every=every)
    dlq.drop_selected(_load(cluster), selection, yes=yes, as_json=as_json)


def _load(name: str) -> Cluster:
    cluster = load_deployed(name, containers=True)
    if cluster.stock:
        raise BadInputError(
            f"cluster {cluster.name!r} has `celery_settings: stock`, so its workers use Celery's defaults"
            " and keep no failed tasks",
            next_step=f"remove `celery_settings` from the inventory, and run {cluster.command('cluster up')}",
        )
    return cluster
