"""The ``clusterkit failed`` commands, which list, show, retry and drop failed tasks and dead letters."""

import json
import time
from dataclasses import asdict, replace
from operator import itemgetter
from typing import Annotated, Any
lazy from collections.abc import Callable, Iterable, Sequence
lazy from datetime import datetime

import typer
from rich.text import Text

from clusterkit.ops.cli.console import confirm_action, print_json, print_line, single_phase, stderr, stdout
from clusterkit.ops.cli.options import ClusterName, Json, Yes, command_group, load_deployed, require_named
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.actions import Outcome, Result
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.errors import BadInputError, ClusterkitError
from clusterkit.runtime.monitor import task_ids
from clusterkit.runtime.monitor.queues.dead_message import (
    DEAD,
    FAILURES,
    HIDDEN,
    Reason,
    Selection,
    Source,
    readable,
)
from clusterkit.runtime.monitor.queues.failure_groups import Groups
from clusterkit.runtime.util.plurals import counted
lazy from clusterkit.ops.cli.tasks.reporting import reported
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.queues import dead_letters
lazy from clusterkit.ops.queues.dead_letters import Survey
lazy from clusterkit.ops.remote import session
lazy from clusterkit.ops.state.records.releases import Record
lazy from clusterkit.runtime.core.store import node_reports
lazy from clusterkit.runtime.monitor import job_progress
lazy from clusterkit.runtime.monitor.queues import chord_outlook, dump_file
lazy from clusterkit.runtime.monitor.queues.replay import MERGED, Replayed, call_of

#: Default number of messages listed, and characters shown of an error or of arguments.
_LIMIT, _SHORT = 20, 50
#: Seconds between two lines of progress, and before the first.
_PROGRESS_INTERVAL = 5.0
_UNKNOWN = "found nothing, but tasks may have failed"

commands = command_group("List, retry and drop failed tasks and dead letters.")

Names = Annotated[list[str] | None, typer.Argument(metavar="ID", help="Task IDs or ID prefixes.")]
Error = Annotated[str, typer.Option("--error", help="Filter by text in the exception's class or message.")]
Release = Annotated[str, typer.Option("--release", help="Filter by the release that ran or sent the task.")]
All = Annotated[bool, typer.Option("--all", help="Select all failed tasks, or all dead letters.")]
Dead = Annotated[bool, typer.Option("--dead", help="Select dead letters instead of failed tasks.")]
Task = Annotated[str, typer.Option("--task", help="Filter by task name.")]
Queue = Annotated[str, typer.Option("--queue", help="Filter by source queue.")]
Why = Annotated[Reason | None, typer.Option("--reason", help="Filter by dead-letter reason; implies --dead.")]
Since = Annotated[str, typer.Option("--since", help="Filter by earliest failure: an age (2h) or a UTC time.")]
Until = Annotated[str, typer.Option("--until", help="Filter by latest failure: an age (2h) or a UTC time.")]
Kind = Annotated[str, typer.Option("--kind", help="Filter by the exact class name of the error.")]
Search = Annotated[str, typer.Option("--search", help="Filter by words in any field, as in Flower's search.")]
Job = Annotated[str, typer.Option("--job", help="Filter by the name of a job of `submit_many`.")]
To = Annotated[str, typer.Option("--to", help="Publish to this queue instead of the original one.")]
Force = Annotated[
    bool, typer.Option("--force", help="Also retry expired, unregistered and incompatible calls.")
]
Redact = Annotated[bool, typer.Option("--redact", help="Hide arguments, results and other message content.")]


@commands.command("list")
def list_failed(
    cluster: ClusterName = DEFAULT_CLUSTER,
    dead: Dead = False,
    reason: Why = None,
    task: Task = "",
    error: Error = "",
    queue: Queue = "",
    since: Since = "",
    until: Until = "",
    release: Release = "",
    kind: Kind = "",
    search: Search = "",
    job: Job = "",
    limit: Annotated[int, typer.Option(min=0, help="Maximum number to list; 0 lists all.")] = _LIMIT,
    redact: Redact = False,
    as_json: Json = False,
) -> None:
    """Count failed tasks or dead letters by cause, and list the newest.

    A failed task raised an exception. A dead letter is a message that expired or could not be run.
    No message is removed, even if the command is killed.

    \b
    Examples:
      clusterkit failed list
      clusterkit failed list --error TimeoutError --since 2h
      clusterkit failed list --task shop.orders.confirm --limit 0 --json
      clusterkit failed list --dead
    """
    wanted = Selection((), task, queue, reason, error, release=release, kind=kind, search=search)
    loaded, selection = _select(cluster, wanted.between(since, until), job, dead=dead)
    source, totals = selection.source, list[int]()
    gap = _warn_of_gap(loaded, source)
    groups, newest = Groups(), list[dict[str, Any]]()
    calls, duplicates = set[bytes | None](), 0
    for _, failed in dead_letters.read(loaded, selection, _warn, totals.append, _slow_progress()):
        call = call_of(failed)
        if call and call in calls:
            duplicates += 1
            continue
        calls.add(call)
        groups.add(failed)
        newest.append(failed.to_json(redact=redact))
        if 0 < 2 * limit < len(newest):
            _keep_newest(newest, limit)
    _keep_newest(newest, limit)
    newest.reverse()
    rows = [asdict(replace(group, error=HIDDEN) if redact else group) for group in groups.largest_first()]
    if as_json:
        counts = {"shown": len(newest), "matched": groups.total, "total": totals[0]}
        counts |= {"duplicates": duplicates} if duplicates else {}
        print_json({"groups": rows, "failed": newest, **counts} | ({"incomplete": gap} if gap else {}))
        return
    if newest:
        _print_table(("count", "kind", "task", "last", "error"), rows, source)
        print_line("")
        deaths = ("reason", "times") if source == DEAD else ()
        _print_table(("id", "time", "queue", "task", "kind", *deaths, "arguments"), newest, source)
        steps = [loaded.command(source.command(verb)) for verb in ("show ID", "retry", "drop")]
        print_line(f"The newest {len(newest)} of {groups.total} {source.noun}s. Next: {', '.join(steps)}")
    else:
        print_line(_UNKNOWN if gap else f"no {source.noun}s" + (" match" if totals[0] else ""))
    if duplicates:
        print_line(f"Further failures of the same tasks, not listed or retried: {duplicates}")
    if source == FAILURES and (number := dead_letters.count(loaded)):
        print_line(f"Dead letters, not listed here: {number}. See {loaded.command(DEAD.command('list'))}")


def _print_table(columns: Sequence[str], rows: Iterable[dict[str, Any]], source: Source) -> None:
    # A dead letter's error ends with its cause.
    shortened = {"arguments"} if source == DEAD else {"arguments", "error"}

    def cell(column: str, text: str) -> str:
        if column == "id":
            return task_ids.shorten(text)[: 2 * _SHORT]
        if column in {"time", "last"}:
            return text[len("2026-") : len("2026-01-02T03:04:05")].replace("T", " ")
        return text[: _SHORT - 3] + "..." if column in shortened and len(text) > _SHORT else text

    table = new_table("", *columns, right=("times", "count"), whole=("id", "time", "last", "queue"))
    for row in rows:
        table.add_row(*(Text(cell(column, readable(str(row.get(column, ""))))) for column in columns))
    stdout.print(table)


@commands.command()
def show(
    name: Annotated[str, typer.Argument(metavar="ID", help="Task ID or ID prefix.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    dead: Dead = False,
    raw: Annotated[bool, typer.Option("--raw", help="Add the whole message, with its secrets.")] = False,
    redact: Redact = False,
    as_json: Json = False,
) -> None:
    """Show a failed task's arguments, error and traceback.

    `--dead` also shows the message's properties, headers and body. Only `--raw` shows secrets, arguments that
    the caller hid, and positional arguments whose names are unknown.

    \b
    Examples:
      clusterkit failed show 1adc7e9e
      clusterkit failed show 1adc7e9e --dead --redact
      clusterkit failed show 1adc7e9e --dead --raw
    """
    loaded, selection = _select(cluster, Selection((name,)), dead=dead)
    _warn_of_gap(loaded, selection.source)
    letters = [
        letter.to_json(redact=redact, whole=True, raw=raw)
        for letter in dead_letters.show(loaded, selection, _warn, _slow_progress())
    ]
    if as_json:
        print_json({"failed": letters})
        return
    for fields in letters:
        _show(fields)


def _show(fields: dict[str, Any]) -> None:
    traceback, lines = fields.pop("traceback"), []
    for key, value in fields.items():
        if isinstance(value, dict):
            lines += [
                key,
                *(f"  {name}: {json.dumps(item, ensure_ascii=False)}" for name, item in value.items()),
            ]
        elif value != "":
            lines.append(f"{key:11}{readable(str(value))}")
    stdout.print(Text("\n".join(map(readable, [*lines, "", *traceback.splitlines()]))), soft_wrap=True)


@commands.command()
def retry(
    names: Names = None,
    cluster: ClusterName = DEFAULT_CLUSTER,
    dead: Dead = False,
    reason: Why = None,
    task: Task = "",
    error: Error = "",
    queue: Queue = "",
    since: Since = "",
    until: Until = "",
    release: Release = "",
    kind: Kind = "",
    search: Search = "",
    job: Job = "",
    every: All = False,
    to: To = "",
    force: Force = False,
    as_json: Json = False,
) -> None:
    """Run failed tasks or dead letters again, with their IDs.

    A task leaves the list once the broker confirms its new message, so killing the command can make one task
    run twice. If the task fails again, it is listed again. Tasks that cannot run are kept and reported.
    Exits with 10 if none of the selected tasks could be sent.

    With `--release`, also retries every task that failed, was rejected or reached its delivery limit while
    that release ran: on the other side of its rollout too, and tasks that killed their process.

    \b
    Examples:
      clusterkit failed retry 1adc7e9e
      clusterkit failed retry --error ConnectionError --since 2h
      clusterkit failed retry --search "timeout tenant-7"
      clusterkit failed retry --job prices
      clusterkit failed retry --release 1f0c2a9b7d3e
      clusterkit failed retry --dead --all --to default
    """
    ids = tuple(names or ())
    wanted = Selection(ids, task, queue, reason, error, release=release, kind=kind, search=search)
    loaded, selection = _select(cluster, wanted.between(since, until), job, dead=dead, every=every)
    gap = _warn_of_gap(loaded, selection.source)
    selections = [selection]
    if release and not ids and selection.source == FAILURES:
        periods = _periods(loaded, release)
        selections = [replace(selection, source=source, periods=periods) for source in (FAILURES, DEAD)]
    title = f"cluster {loaded.name}: retry {selection.source.noun}s"
    with reported(loaded, "retry") as (entry, reporter), single_phase(title, "Retry") as doing:
        done = dead_letters.replay_each(
            loaded, selections, to=to, force=force, report=doing, on_task=reporter.add
        )
        entry.conclude(done.result(f"Retried {counted(done.number, selection.source.noun)}."))
    for pause in dead_letters.pauses_of(loaded, done.queues):
        _warn(f"the tasks will wait, because {pause}")
    if done.chords:
        show = loaded.command("task show", min(done.chords))
        chords = " ".join(chord_outlook.sentences(done.chords.values()))
        _warn(f"{chords} See {show}; --json lists all their callbacks")
    if every and selections[-1].source == FAILURES and (number := dead_letters.count(loaded)):
        # They include the failed tasks that did not fit in their queue.
        _warn(f"{counted(number, 'dead letter')} not retried; see {loaded.command(DEAD.command('list'))}")
    if as_json:
        counts = {"retried": done.number, "queues": dict(done.queues), "left": dict(done.left)}
        counts |= {"duplicates": done.duplicates} if done.duplicates else {}
        still_open = [
            chord for chord, outlook in done.chords.items() if outlook is chord_outlook.Outlook.OPEN
        ]
        every_chord: list[str] = sorted(done.chords)
        chord_ids = {"chords": every_chord, "open_chords": sorted(still_open)}
        print_json(counts | {"succeeded": done.succeeded, **chord_ids, "result": entry.result})
    else:
        _show_replayed(done, _UNKNOWN if gap else f"no {selection.source.noun}s match")


def _show_replayed(done: Replayed, nothing: str) -> None:
    for queue, number in sorted(done.queues.items()):
        print_line(f"{number} retried in queue {queue}")
    for why, number in done.left.items():
        print_line(f"{number} skipped: {why}")
    if done.succeeded:
        print_line(f"{done.succeeded} removed without a retry: already succeeded after a redelivery")
    if done.duplicates:
        print_line(f"{done.duplicates} {MERGED}")
    if not (done.queues or done.left or done.succeeded):
        print_line(nothing)


def _periods(cluster: Cluster, release: str) -> tuple[tuple[datetime, datetime], ...]:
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
    dead: Dead = False,
    reason: Why = None,
    task: Task = "",
    error: Error = "",
    queue: Queue = "",
    since: Since = "",
    until: Until = "",
    release: Release = "",
    kind: Kind = "",
    search: Search = "",
    job: Job = "",
    every: All = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Remove failed tasks or dead letters, and save them to a file.

    `clusterkit queue load` can restore them from that file.

    \b
    Examples:
      clusterkit failed drop 1adc7e9e
      clusterkit failed drop --error ValueError --until 7d --yes
      clusterkit failed drop --reason expired
    """
    ids = tuple(names or ())
    wanted = Selection(ids, task, queue, reason, error, release=release, kind=kind, search=search)
    loaded, selection = _select(cluster, wanted.between(since, until), job, dead=dead, every=every)
    require_named(cluster, loaded)
    source = selection.source
    gap = _warn_of_gap(loaded, source)
    surveyed = dead_letters.survey(loaded, selection, _slow_progress())
    if surveyed.matched:
        _confirm_drop(loaded, surveyed, source, yes=yes)
    path = dump_file.new_drop(loaded.state_dir)
    dropped, outcome = 0, Outcome.ALREADY
    if surveyed.matched:
        title = f"cluster {loaded.name}: drop {source.noun}s"
        with reported(loaded, "drop") as (entry, reporter), single_phase(title, "Drop") as doing:
            dropped = dead_letters.drop(loaded, selection, surveyed, path, doing, on_task=reporter.add)
            outcome = Outcome.DONE if dropped else Outcome.LATE
            entry.conclude(Result(outcome, f"Dropped {counted(dropped, source.noun)} into {path}."))
    if as_json:
        print_json({"dropped": dropped, "file": str(path) if dropped else None, "result": outcome.value})
    elif dropped:
        print_line(
            f"{dropped} dropped and saved in {path}. To restore them: {loaded.command('queue load', path)}"
        )
    else:
        print_line(_UNKNOWN if gap else f"no {source.noun}s match")


def _confirm_drop(cluster: Cluster, found: Survey, source: Source, *, yes: bool) -> None:
    if yes:
        return
    action = f"drop {found.matched} of {found.total} {source.noun}s of cluster {cluster.name!r}"
    confirm_action(action, "nothing was dropped")


def _select(
    name: str, wanted: Selection, job: str = "", *, dead: bool, every: bool = True
) -> tuple[Cluster, Selection]:
    """Load the cluster, and apply ``wanted`` and the name of a ``job`` to its dead letters or failed tasks.

    Raises:
        BadInputError: there is no filter and ``every`` is false, the job is unknown, or the cluster keeps no
            failed tasks.
    """
    source = DEAD if dead or wanted.reason else FAILURES
    if wanted == Selection() and not (every or job):
        raise BadInputError(
            f"no {source.noun}s selected",
            next_step="pass IDs, a filter such as --task, --error or --search, or --all for all of them",
        )
    cluster = load_deployed(name, containers=True)
    if source == FAILURES and cluster.stock:
        raise BadInputError(
            f"cluster {cluster.name!r} has `celery_settings: stock`, so its workers use Celery's defaults"
            " and keep no failed tasks",
            next_step="pass --dead for its dead letters; or remove `celery_settings` from the inventory, and"
            f" run {cluster.command('up')}",
        )
    if job:
        with session.store(cluster) as store:
            wanted = replace(wanted, prefix=job_progress.find(store, job).prefix)
    is_by_time = wanted.release and (source == DEAD or "." in wanted.release)
    periods = _periods(cluster, wanted.release) if is_by_time else ()
    return cluster, replace(wanted, source=source, periods=periods)


def _warn_of_gap(cluster: Cluster, source: Source) -> str:
    """Warn if ``source`` may lack some of the cluster's failures. Return the reason, or ""."""
    if source != FAILURES:
        return ""
    try:
        with session.store(cluster) as store:
            gap = readable(node_reports.unkept_failures(store))
    except ClusterkitError as error:
        gap = f"cannot check that every node keeps its failed tasks: {error}"
    if gap:
        _warn(gap)
    return gap


def _slow_progress() -> Callable[[str], None]:
    """Return a function that prints its text every few seconds, so that a short read prints nothing."""
    printed_at = time.monotonic()

    def report(text: str) -> None:
        nonlocal printed_at
        if time.monotonic() - printed_at >= _PROGRESS_INTERVAL:
            printed_at = time.monotonic()
            stderr.print(text, highlight=False)

    return report


def _keep_newest(rows: list[dict[str, Any]], limit: int) -> None:
    """Sort ``rows`` and keep the last ``limit``, or all for 0. A restored message is late in its queue."""
    rows.sort(key=itemgetter("time"))
    del rows[:-limit]


def _warn(text: str) -> None:
    stderr.print(Text(f"warning: {text}"), soft_wrap=True)
