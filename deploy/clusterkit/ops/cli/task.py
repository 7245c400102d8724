"""The command ``clusterkit task show``."""

from __future__ import annotations

from typing import Annotated, Any

import typer
from rich.text import Text

from clusterkit.ops.cli.console import print_json, print_line, print_warnings, stdout
from clusterkit.ops.cli.costs import costs
from clusterkit.ops.cli.options import ClusterName, Json, command_group, load_deployed
from clusterkit.runtime._queues.dead_message import readable
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER, ClusterFile

#: The members listed of a group.
_LISTED = 10
_TIMES = {"wait": "waited", "seconds": "ran"}

commands = command_group("Show a task and its workflow.")


@commands.command()
def show(
    task_id: Annotated[str, typer.Argument(metavar="ID", help="The task's whole ID.")],
    cluster: ClusterName = DEFAULT_CLUSTER,
    as_json: Json = False,
) -> None:
    """Show a task's state, attempts and workflow, and what it waits for.

    A task that no worker has reported is PENDING, as in Celery. Arguments that the caller hid stay hidden.

    \b
    Examples:
      clusterkit task show 1adc7e9e-5b0c-4a3e-9d57-0c1f6b2a8e44
    """
    from clusterkit.ops.remote import session
    from clusterkit.runtime._store import task_info

    loaded = load_deployed(cluster, containers=True)
    with session.store(loaded) as store:
        task = task_info.describe(
            store, ClusterFile.load(loaded.state_dir / "operator.json"), readable(task_id)
        )
    if as_json:
        print_json(task)
    else:
        _print(task)


commands.command()(costs)


def _progress(current: int, total: int, step: str | None) -> str:
    return f"{current:,}" + f" of {total:,}" * bool(total) + f"  {step}" * bool(step)


def _print(task: dict[str, Any]) -> None:
    from clusterkit.runtime._store.task_info import sign

    def line(prefix: str, one: dict[str, Any], *names: str) -> None:
        symbol, colour = sign(one["state"])
        words = "  ".join(readable(str(one[name])) for name in names if one.get(name))
        mark = "  ← this task" if prefix and one.get("id") == task["id"] else ""
        state = f"{symbol} {readable(one['state'])}  "
        stdout.print(Text.assemble(prefix, (state, colour), words, (mark, "bold")), soft_wrap=True)

    line("", task, "name", "id")
    task = task | {"progress": task["progress"] and _progress(**task["progress"])}
    for name in ("queue", "args", "kwargs", "result", "error", "progress", "next_retry", "parent"):
        if task[name]:
            print_line(f"{name.replace('_', ' '):11}{readable(str(task[name]))}")
    for number, one in enumerate(task["attempts"], 1):
        times = {name: f"{verb} {one[name]:g} s" for name, verb in _TIMES.items() if one[name] is not None}
        fields = one | times | {"time": one["started"] or one["ended"]}
        line(f"attempt {number:<3}", fields, "time", *_TIMES, "node", "release", "error")
    if task["workflow"]:
        print_line(f"workflow   {readable(task['waiting'])}")
    for step in task["workflow"]:
        branch, indent = ("└─ ", "   ") if step is task["workflow"][-1] else ("├─ ", "│  ")
        if step["kind"] == "task":
            line(branch, step, "name", "id", "error")
            continue
        counts = ", ".join(f"{count:,} {state}" for state, count in step["counts"].items())
        line(branch, step | {"summary": f"{step['label']}: {counts}"}, "summary")
        for member in (listed := step["members"][:_LISTED]):
            line(f"{indent}  ", member, "name", "id", "error")
        if step["size"] > len(listed):
            print_line(f"{indent}  and {step['size'] - len(listed):,} more")
    print_warnings(*map(readable, task["notes"]))
