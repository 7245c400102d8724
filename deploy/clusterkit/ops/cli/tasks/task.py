"""The ``clusterkit task`` commands, which find, list, show and revoke tasks."""

import os
import textwrap
from pathlib import Path
from typing import Annotated, cast

import typer
from rich.text import Text

from clusterkit.ops.cli.console import print_json, print_line, print_warnings, stdout
from clusterkit.ops.cli.options import ClusterName, Json, Yes, command_group, load_deployed
from clusterkit.ops.common.tables import new_table
from clusterkit.runtime.contract.actions import Outcome
from clusterkit.runtime.contract.attempts import word
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
from clusterkit.runtime.contract.replies import LONGEST_PROFILE, stack_text
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor import task_ids
from clusterkit.runtime.monitor.queues.dead_message import readable
lazy from clusterkit.ops.cli.tasks import revoking
lazy from clusterkit.ops.remote import pages, session
lazy from clusterkit.runtime.contract.task_listing import Description, Member, Progress, Step
lazy from clusterkit.runtime.monitor import task_info, timetable
lazy from clusterkit.runtime.monitor.queues import running

#: The members listed of a group.
_LISTED = 10

commands = command_group("Find and revoke tasks, list the running ones, and show a task's state or stack.")

TaskId = Annotated[str, typer.Argument(metavar="ID", help="The task's ID, whole or as a list shortens it.")]
Job = Annotated[str, typer.Option(help="Only tasks of this job of `submit_many`.")]
State = Annotated[
    str,
    typer.Option(
        help="waiting, delayed, retrying, received, running, failed, dropped, skipped, succeeded,"
        " revoked, ignored or unknown."
    ),
]
Name = Annotated[str, typer.Option(help="Only tasks with this name.")]
Queue = Annotated[str, typer.Option(help="Only tasks of this queue.")]
Release = Annotated[str, typer.Option(help="Only tasks whose last attempt was on this release.")]
Since = Annotated[str, typer.Option(help="Last event after this age (2h) or UTC time.")]
Until = Annotated[str, typer.Option(help="Last event before this age or UTC time.")]


@commands.command()
def search(
    text: Annotated[
        str, typer.Argument(metavar="TEXT", help="An ID, or whole words of the name, arguments or error.")
    ] = "",
    cluster: ClusterName = DEFAULT_CLUSTER,
    state: State = "",
    task: Name = "",
    queue: Queue = "",
    job: Job = "",
    release: Release = "",
    since: Since = "",
    until: Until = "",
    limit: Annotated[int, typer.Option(min=1, max=1_000, help="Maximum number to list.")] = 20,
    as_json: Json = False,
) -> None:
    """Find waiting, delayed and finished tasks in the history.

    This is the list on Flower's Tasks page, newest first. A warning names each gap in the history.

    \b
    Examples:
      clusterkit task search ann@example.org
      clusterkit task search --state delayed --queue default
      clusterkit task search --job prices --state failed
      clusterkit task search --release 5b1f0c2a9b7d --state succeeded
      clusterkit task search TimeoutError --since 12h --json | jq -r '.tasks[].id'
    """
    loaded = load_deployed(cluster, containers=True)
    filters = _filters(
        search=text, state=state, name=task, queue=queue, job=job, release=release, since=since, until=until
    )
    listing = pages.search(loaded, filters, limit)
    print_warnings(*map(readable, listing["warnings"]))
    if as_json:
        print_json(listing)
        return
    table = new_table("", "id", "state", "last event", "queue", "task", whole=("id", "state", "last event"))
    for row in listing["tasks"]:
        call = f"{row['name']} {task_info.arguments(row['args'], row['kwargs'])}"
        lines = call, row["due"] and f"due {timetable.relative(row['due'])}", row["error"][:200]
        table.add_row(
            Text(readable(task_ids.shorten(row["id"]))),
            Text(readable(word(row["label"])), task_info.sign(row["state"], row["label"])[1]),
            timetable.relative(row["time"]),
            Text(readable(row["queue"])),
            Text("\n".join(readable(line) for line in lines if line)),
        )
    if listing["tasks"]:
        stdout.print(table)
    print_line(f"{listing['summary']} The history begins {timetable.relative(listing['history_since'])}.")
    if listing["has_more"]:
        print_line(f"These are the newest {limit:,}. For more, raise --limit or set --until.")


def _filters(**values: str) -> dict[str, str]:
    """Return the parameters of the Tasks page that have a value."""
    return {name: readable(value) for name, value in values.items() if value.strip()}


@commands.command()
def revoke(
    ids: Annotated[
        list[str] | None, typer.Argument(metavar="ID", help="Task IDs, whole or as a list shortens them.")
    ] = None,
    cluster: ClusterName = DEFAULT_CLUSTER,
    search: Annotated[str, typer.Option(help="Only tasks with these words, as in `task search`.")] = "",
    state: State = "",
    task: Name = "",
    queue: Queue = "",
    job: Job = "",
    release: Release = "",
    since: Since = "",
    until: Until = "",
    terminate: Annotated[bool, typer.Option("--terminate", help="Also kill the running tasks.")] = False,
    yes: Yes = False,
    as_json: Json = False,
) -> None:
    """Keep tasks from starting, by ID or by the filters of `task search`.

    Asks for confirmation with their number. A revoke cannot be undone, and leaves finished tasks alone.
    `--job` alone covers the whole job, including unsent items. Other filters search the history.
    Exits with 1 if the tasks have already finished.

    \b
    Examples:
      clusterkit task revoke 1adc7e9e-5b0c --terminate
      clusterkit task revoke --job prices
      clusterkit task revoke --task shop.remind --search ann@example.org --state delayed --yes
    """
    filters = _filters(
        search=search, state=state, name=task, queue=queue, job=job, release=release, since=since, until=until
    )
    if bool(ids) == bool(filters) or not all(map(str.strip, ids or ())):
        raise BadInputError(
            "IDs and filters cannot be combined" if filters else "no task is selected, or an ID is empty",
            next_step="pass either IDs, or filters such as --job, --task or --search",
        )
    loaded = load_deployed(cluster, containers=True)
    revoking.run(loaded, [*map(readable, ids or ())], filters, terminate=terminate, yes=yes, as_json=as_json)


@commands.command("list")
def list_running(
    cluster: ClusterName = DEFAULT_CLUSTER,
    limit: Annotated[int, typer.Option(min=0, help="Maximum number to list; 0 lists 1,000 per node.")] = 50,
    as_json: Json = False,
) -> None:
    """List the running tasks, longest first.

    The memory is that of the task's prefork process. A warning names each node that does not answer.

    \b
    Examples:
      clusterkit task list
      clusterkit task list --json | jq '.tasks[] | select(.seconds > 600)'
    """
    loaded = load_deployed(cluster, containers=True)
    with session.store(loaded) as store:
        found = running.read(session.operator_app(loaded), store)
    tasks = found["tasks"][: limit or None]
    print_warnings(*map(readable, found["unknown"]))
    if as_json:
        print_json(found | {"tasks": tasks})
        return
    if not tasks:
        print_line(
            "found no running task, but some may be running" if found["unknown"] else "no running tasks"
        )
        return
    numbers = "seconds", "memory"
    table = new_table("", "id", *numbers, "task", "queue", "node", right=numbers, whole=("id",))
    for task in tasks:
        memory = f"{task['memory'] // 1024:,} MiB" if task["memory"] else ""
        cells = task_ids.shorten(task["id"]), f"{task['seconds']:,.1f}", memory, task["name"], task["queue"]
        table.add_row(*(Text(readable(cell)) for cell in (*cells, task["node"])))
    stdout.print(table)
    print_line(f"{len(tasks):,} of {found['total']:,} running tasks. Next: {loaded.command('task stack ID')}")


@commands.command()
def stack(
    task_id: TaskId,
    cluster: ClusterName = DEFAULT_CLUSTER,
    seconds: Annotated[
        int,
        typer.Option(min=0, max=LONGEST_PROFILE, help="Sample for this long, and show the busiest lines."),
    ] = 0,
    out: Annotated[
        Path | None, typer.Option("--out", dir_okay=False, help="Write the samples to a file for speedscope.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Show the line that a running task has reached, or sample it.

    The task is not interrupted, and no variable is shown. Samples include the time spent waiting.

    \b
    Examples:
      clusterkit task stack 1adc7e9e-5b0c
      clusterkit task stack 1adc7e9e-5b0c --seconds 10 --out task.speedscope.json
    """
    if out and not seconds:
        raise BadInputError("--out needs samples", next_step="add --seconds 10")
    if out and not os.access(out if out.exists() else out.parent, os.W_OK):
        raise BadInputError(f"cannot write {out}", next_step="pass a file in an existing, writable folder")
    loaded = load_deployed(cluster, containers=True)
    with session.store(loaded) as store:
        task = running.stack(session.operator_app(loaded), store, task_id, seconds)
    if out:
        out.write_text(running.speedscope(task), encoding="utf-8")
    if as_json:
        print_json(task)
        return
    print_line(
        readable(f"{task['name']}[{task['id']}] has run for {task['seconds']:,.0f} s on {task['node']}")
    )
    if seconds:
        title = f"Busiest lines of {task['profile']['samples']:,} samples"
        table = new_table(title, "own", "with calls", "line", "code", right=("own", "with calls"))
        for frame in task["busiest"]:
            line = f"{Path(frame['file']).name}:{frame['line']} in {frame['name']}"
            cells = f"{frame['own']:.0%}", f"{frame['total']:.0%}", line, frame["source"]
            table.add_row(*(Text(readable(cell)) for cell in cells))
        stdout.print(table)
    title = "Most frequent stack" if seconds else "Stack"
    _print_lines(f"{title} (most recent call last):\n{stack_text(task['stack'])}", *task["notes"])
    if out:
        print_line(f"Open {out} at https://www.speedscope.app")


def _print_lines(*texts: str) -> None:
    for line in "\n".join(texts).splitlines():
        print_line(readable(line))


@commands.command()
def show(task_id: TaskId, cluster: ClusterName = DEFAULT_CLUSTER, as_json: Json = False) -> None:
    """Show a task's state, attempts and workflow, and what it waits for.

    A failed attempt has its last log lines. The traceback is shortened; `--json` also has the whole one.
    A task that no sender or worker has reported is UNKNOWN. Arguments that the caller hid stay hidden.

    \b
    Examples:
      clusterkit task show 1adc7e9e-5b0c-4a3e-9d57-0c1f6b2a8e44
    """
    task = session.describe_task(load_deployed(cluster, containers=True), readable(task_id))
    if as_json:
        print_json(task)
    else:
        _print(task)


def _progress(progress: Progress) -> str:
    count = f"{progress['current']:,}" + (f" of {progress['total']:,}" if progress["total"] else "")
    return f"{count}  {progress['step']}" if progress["step"] else count


def _line(prefix: str, state: str, *words: str | None, label: str = "", mark: str = "") -> None:
    symbol, colour = task_info.sign(state, label)
    badge = f"{symbol} {readable(word(label or state))}  "
    text = "  ".join(readable(part) for part in words if part)
    stdout.print(Text.assemble(prefix, (badge, colour), text, (mark, "bold")), soft_wrap=True)


def _print_attempts(task: Description) -> None:
    for number, attempt in enumerate(task["attempts"], 1):
        times = {"waited": attempt["wait"], "ran": attempt["seconds"]}
        _line(
            f"attempt {number:<3}",
            attempt["state"],
            "dead-lettered" if attempt["dead"] else "",
            attempt["started"] or attempt["ended"],
            *(f"{verb} {seconds:g} s" for verb, seconds in times.items() if seconds is not None),
            *(attempt["node"], attempt["release"], attempt.get("commit"), attempt["error"]),
        )
        lost = (
            "Its log lines were lost with its process. The node's log has them."
            if attempt.get("log_lost")
            else ""
        )
        for block in (attempt.get("log", ""), attempt["detail"], lost):
            _print_lines(textwrap.indent(block.expandtabs(), " " * 11))
    _print_lines(task.get("short_traceback") or "")
    if task["attempts"] and task.get("log_command"):
        print_line(f"whole log  {readable(task['log_command'])}  # not masked")


def _print_member(prefix: str, member: Member, own_id: str) -> None:
    mark = "  ← this task" if member["id"] == own_id else ""
    label = "SKIPPED" if member.get("is_skipped") else ""
    _line(prefix, member["state"], member["name"], member["id"], member["error"], label=label, mark=mark)


def _print_chain(steps: list[Step], own_id: str, margin: str) -> None:
    for step in steps:
        branch, indent = ("└─ ", "   ") if step is steps[-1] else ("├─ ", "│  ")
        if "members" not in step:
            _print_member(margin + branch, step, own_id)
            continue
        counts = ", ".join(f"{count:,} {word(state)}" for state, count in step["counts"].items())
        _line(margin + branch, step["state"], f"{step['label']}: {counts}")
        listed, inner = step["members"][:_LISTED], f"{margin}{indent}  "
        for member in listed:
            if earlier := member.get("earlier"):
                _print_chain([*earlier, cast("Step", member)], own_id, inner)
            else:
                _print_member(inner, member, own_id)
        if step["size"] > len(listed):
            print_line(f"{inner}and {step['size'] - len(listed):,} more")


def _print(task: Description) -> None:
    _line("", task["state"], task["name"], task["id"], label=task["label"])
    facts = {**task, "progress": task["progress"] and _progress(task["progress"])}
    for name in ("queue", "args", "kwargs", "result", "error", "progress", "sent", "due", "parent"):
        if facts[name]:
            print_line(f"{name:11}{readable(str(facts[name]))}")
    for act in task.get("acts", ()):
        outcome = f" ({act['outcome']})" if act["outcome"] not in {"", Outcome.DONE} else ""
        print_line(readable(f"action     {act['time'] or 'long ago'}  {act['text']}{outcome}"))
    _print_attempts(task)
    if task["workflow"]:
        print_line(f"workflow   {readable(task['waiting'])}")
    _print_chain(task["workflow"], task["id"], "")
    print_warnings(*map(readable, task["notes"]))
