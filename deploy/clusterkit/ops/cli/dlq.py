"""The ``clusterkit dlq`` commands, which list, show, replay and drop messages in the dead-letter queue."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from itertools import islice
from typing import TYPE_CHECKING, Annotated

import typer
from rich.table import Table
from rich.text import Text

from clusterkit.ops.cli.console import confirm, print_json, print_line, single_phase, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, Yes, command_group, load_deployed
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime._queues.dead_message import (
    DEAD,
    HIDDEN,
    DeadLetter,
    Reason,
    Selection,
    Source,
    readable,
)
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.queues.dead_letters import Survey
    from clusterkit.runtime._queues.replay import Replayed

#: Default number of dead letters listed, and characters shown of an error or of arguments.
_LIMIT, _SHORT = 50, 50

commands = command_group("List, replay and drop dead letters (dead-lettered messages).")

Names = Annotated[list[str] | None, typer.Argument(metavar="[ID]...", help="Dead letter IDs or ID prefixes.")]
Task = Annotated[str, typer.Option("--task", help="Filter by task name.")]
Queue = Annotated[str, typer.Option("--queue", help="Filter by source queue.")]
Why = Annotated[Reason | None, typer.Option("--reason", help="Filter by dead-letter reason.")]
Since = Annotated[str, typer.Option("--since", help="Filter by earliest failure: an age (2h) or a UTC time.")]
Until = Annotated[str, typer.Option("--until", help="Filter by latest failure: an age (2h) or a UTC time.")]
Kind = Annotated[str, typer.Option("--kind", help="Filter by the exact class name of the error.")]
Search = Annotated[str, typer.Option("--search", help="Filter by words in any field, as in Flower's search.")]
All = Annotated[bool, typer.Option("--all", help="Select all dead letters.")]
To = Annotated[str, typer.Option("--to", help="Publish to this queue instead of the original one.")]
Force = Annotated[bool, typer.Option("--force", help="Also replay expired and unregistered tasks.")]
Redact = Annotated[bool, typer.Option("--redact", help="Hide arguments, results and other message content.")]


@commands.command("list")
def list_dead_letters(
    cluster: ClusterName = DEFAULT_CLUSTER,
    task: Task = "",
    queue: Queue = "",
    reason: Why = None,
    since: Since = "",
    until: Until = "",
    kind: Kind = "",
    search: Search = "",
    limit: Annotated[int, typer.Option(min=0, help="Maximum number to list; 0 lists all.")] = _LIMIT,
    redact: Redact = False,
    as_json: Json = False,
) -> None:
    """List dead letters, oldest first.

    Shows the time, source queue, reason and task. No message is removed, even if the command is killed.

    \b
    Examples:
      clusterkit dlq list
      clusterkit dlq list --task shop.orders.confirm --reason rejected
      clusterkit dlq list --limit 0 --json | jq -c '.dead_letters[] | [.task, .reason]' | sort | uniq -c
    """
    from clusterkit.ops.queues import dead_letters

    selection = Selection((), task, queue, reason, kind=kind, search=search).between(since, until)
    loaded = load_deployed(cluster, containers=True)
    totals: list[int] = []
    found = dead_letters.read(loaded, selection, warn, totals.append)
    shown = islice(found, limit or None)
    if as_json:
        _print_list((one for _, one in shown), totals.pop, redact=redact)
        return
    rows = [_row(dead_letter, redact=redact) for _, dead_letter in shown]
    if not rows:
        print_line("no dead letters" + ("" if selection == Selection() else " match"))
        return
    print_table(("id", "time", "queue", "reason", "task", "times", "arguments"), rows)
    print_line(
        f"{len(rows)} of {totals.pop()} dead letters. Next: {loaded.command('dlq show', 'ID')},"
        f" {loaded.command('dlq replay')} or {loaded.command('dlq drop')}"
    )


def print_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a table of dead letters or failed tasks. Shorten IDs, errors and arguments."""

    def cell(column: str, text: str) -> Text:
        if column == "id":
            return Text(text[: len("01234567-89ab")])
        is_long = column in {"error", "arguments"} and len(text) > _SHORT
        return Text(text[: _SHORT - 3] + "..." if is_long else text)

    table = new_table("", *columns, right=("times", "count"), whole=("id", "time", "last", "queue"))
    for row in rows:
        table.add_row(*map(cell, columns, map(readable, row)))
    stdout.print(table)


def _row(dead_letter: DeadLetter, *, redact: bool) -> list[str]:
    return [
        dead_letter.name,
        f"{dead_letter.died:%m-%d %H:%M:%S}" if dead_letter.died else "?",
        dead_letter.queue or "?",
        dead_letter.why(redact=redact),
        dead_letter.task or "none",
        str(dead_letter.times),
        HIDDEN if redact else dead_letter.arguments,
    ]


def _print_list(found: Iterable[DeadLetter], total: Callable[[], int], *, redact: bool) -> None:
    """Stream the dead letters as one JSON document, because they may not fit in memory."""
    # Iterating connects to the broker. Print nothing before that, so that a failure leaves no partial JSON.
    start, number = '{"dead_letters": [', 0
    for dead_letter in found:
        typer.echo(",\n" if number else f"{start}\n", nl=False)
        typer.echo(json.dumps(dead_letter.to_json(redact=redact)), nl=False)
        number += 1
    if not number:
        typer.echo(start, nl=False)
    typer.echo(f'\n], "shown": {number}, "total": {total()}}}')


@commands.command()
def show(
    name: Annotated[str, typer.Argument(metavar="ID", help="Dead letter ID or ID prefix.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    redact: Redact = False,
    as_json: Json = False,
) -> None:
    """Show a dead letter's headers, properties and body.

    A binary body is escaped.

    \b
    Examples:
      clusterkit dlq show 1adc7e9e
      clusterkit dlq show 1adc7e9e --redact
    """
    from clusterkit.ops.queues import dead_letters

    found = dead_letters.show(load_deployed(cluster, containers=True), name, warn)
    if as_json:
        print_json({"dead_letters": [one.to_json(redact=redact, whole=True) for one in found]})
        return
    for dead_letter in found:
        _show(dead_letter, redact=redact)


def _show(dead_letter: DeadLetter, *, redact: bool) -> None:
    grid = Table.grid(padding=(0, 2))
    grid.add_column(style="bold", no_wrap=True)
    grid.add_column(overflow="fold")
    fields = dead_letter.to_json(redact=redact, whole=True)
    lines = {
        "id": dead_letter.name,
        "task": dead_letter.task or "none",
        "time": f"{dead_letter.died:%Y-%m-%d %H:%M:%S} UTC, {dead_letter.times} x"
        if dead_letter.died
        else "?",
        "queue": dead_letter.queue or "?",
        "reason": dead_letter.why(redact=redact),
        **({"expires": f"{dead_letter.expires:%Y-%m-%d %H:%M:%S %Z}"} if dead_letter.expires else {}),
        "arguments": fields["arguments"],
        **{f"property {key}": str(value) for key, value in fields["properties"].items()},
        **{
            f"header {key}": json.dumps(value, ensure_ascii=False) for key, value in fields["headers"].items()
        },
        "body": f"{len(dead_letter.message.body)} bytes: {fields['body']}",
    }
    for key, value in lines.items():
        grid.add_row(Text(readable(key)), Text(readable(value)))
    stdout.print(grid)


@commands.command()
def replay(
    names: Names = None,
    cluster: ClusterName = DEFAULT_CLUSTER,
    task: Task = "",
    queue: Queue = "",
    reason: Why = None,
    since: Since = "",
    until: Until = "",
    kind: Kind = "",
    search: Search = "",
    every: All = False,
    to: To = "",
    force: Force = False,
    as_json: Json = False,
) -> None:
    """Republish dead letters to their original queues.

    A dead letter is removed once the broker confirms the new message. If the command is killed, one message
    may be in both queues, and its task can run twice.

    Dead letters that cannot be replayed are kept and reported. Exits with 10 if none of the selected dead
    letters could be replayed.

    \b
    Examples:
      clusterkit dlq replay 1adc7e9e
      clusterkit dlq replay --task shop.orders.confirm
      clusterkit dlq replay --all --to default
    """
    selection = Selection(tuple(names or ()), task, queue, reason, kind=kind, search=search)
    selection = required(selection.between(since, until), every=every)
    replay_selected(load_deployed(cluster, containers=True), selection, to=to, force=force, as_json=as_json)


def replay_selected(
    loaded: Cluster, selection: Selection, *more: Selection, to: str, force: bool, as_json: bool
) -> None:
    """Replay the selected dead letters or failed tasks, and print the result."""
    from clusterkit.ops.queues import dead_letters
    from clusterkit.ops.state.lock import audited

    title = f"cluster {loaded.name}: replay {selection.source.noun}s"
    with audited(loaded), single_phase(title, "Replay") as doing:
        done = dead_letters.replay_each(loaded, [selection, *more], to=to, force=force, report=doing)
    for pause in dead_letters.pauses_of(loaded, done.queues):
        warn(f"the tasks will wait, because {pause}")
    if as_json:
        counts = {"replayed": done.number, "queues": dict(done.queues), "left": dict(done.left)}
        print_json(counts if selection.source == DEAD else counts | {"succeeded": done.succeeded})
    else:
        _show_replayed(done, selection.source)


def _show_replayed(done: Replayed, source: Source) -> None:
    for queue, number in sorted(done.queues.items()):
        print_line(f"{number} replayed to queue {queue}")
    for why, number in done.left.items():
        print_line(f"{number} skipped: {why}")
    if done.succeeded:
        print_line(f"{done.succeeded} removed without a retry: already succeeded after a redelivery")
    if not (done.queues or done.left or done.succeeded):
        print_line(f"no {source.noun}s match")


@commands.command()
def drop(
    names: Names = None,
    cluster: ClusterName = DEFAULT_CLUSTER,
    task: Task = "",
    queue: Queue = "",
    reason: Why = None,
    since: Since = "",
    until: Until = "",
    kind: Kind = "",
    search: Search = "",
    every: All = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Remove dead letters and save them to a file.

    `clusterkit queue load` can restore the dead letters from that file.

    \b
    Examples:
      clusterkit dlq drop 1adc7e9e
      clusterkit dlq drop --reason expired --yes
      clusterkit queue load .cluster/local/dropped/20260102-030405-678901.jsonl   # undo
    """
    selection = Selection(tuple(names or ()), task, queue, reason, kind=kind, search=search)
    selection = required(selection.between(since, until), every=every)
    drop_selected(load_deployed(cluster, containers=True), selection, yes=yes, as_json=as_json)


def drop_selected(loaded: Cluster, selection: Selection, *, yes: bool, as_json: bool) -> None:
    """Drop the selected dead letters or failed tasks after a confirmation, and print the result."""
    from clusterkit.ops.queues import dead_letters
    from clusterkit.ops.state.lock import audited

    source = selection.source
    found = dead_letters.survey(loaded, selection, lambda _: None)
    if found.matched:
        _confirm_drop(loaded, found, source, yes=yes)
    # Microseconds, because a script may run this command twice within a second.
    path = loaded.state_dir / "dropped" / f"{datetime.now(UTC):%Y%m%d-%H%M%S-%f}.jsonl"
    dropped = 0
    if found.matched:
        title = f"cluster {loaded.name}: drop {source.noun}s"
        with audited(loaded), single_phase(title, "Drop") as doing:
            dropped = dead_letters.drop(loaded, selection, found, path, doing)
    if as_json:
        print_json({"dropped": dropped, "file": str(path) if dropped else None})
    elif dropped:
        print_line(
            f"{dropped} dropped and saved in {path}. To restore them: {loaded.command('queue load', path)}"
        )
    else:
        print_line(f"no {source.noun}s match")


def _confirm_drop(cluster: Cluster, found: Survey, source: Source, *, yes: bool) -> None:
    if yes:
        return
    question = f"Drop {found.matched} of {found.total} {source.noun}s of cluster {cluster.name!r}?"
    refusal = BadInputError(question, next_step="to confirm, repeat the command with --yes")
    confirm(question, refusal, "nothing was dropped")


def required(selection: Selection, *, every: bool) -> Selection:
    """Return ``selection``. Raise BadInputError if it selects everything without `--all`."""
    if selection == Selection(source=selection.source) and not every:
        cause = "--reason" if selection.source == DEAD else "--error"
        raise BadInputError(
            f"no {selection.source.noun}s selected",
            next_step=f"pass IDs, a filter such as --task, {cause} or --search, or --all for all of them",
        )
    return selection


def warn(text: str) -> None:
    """Print a warning that does not stop the command."""
    stderr.print(Text(f"warning: {text}"), soft_wrap=True)
