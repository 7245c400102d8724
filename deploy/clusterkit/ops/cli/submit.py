"""The work of `clusterkit submit`, and a quick parser for its usual calls.

Scripts call this command in loops. Importing typer, pydantic and the other commands takes a quarter of its
time, so `entry.start` first tries `parse`. Typer still prints the help and all usage errors.
"""

import argparse
import contextlib
import os
import sys
from pathlib import Path
from shlex import quote
from typing import Any, NoReturn

from clusterkit.ops.cli import cluster_variable
from clusterkit.ops.common import resources
from clusterkit.ops.inventory import project_root
from clusterkit.runtime.contract.cluster_file import DEFAULT_CLUSTER
lazy from clusterkit.ops.common.progress import task_bar
lazy from clusterkit.runtime import script


def has_vault(cluster: str) -> bool:
    """Return whether ``cluster`` is on hosts. Its connection file is then a cache that must be rebuilt."""
    places = (project_root.find() / project_root.CLUSTERS / cluster, Path(cluster).expanduser())
    return any((place / project_root.VAULT_FILE).exists() for place in places)


def parse(words: list[str]) -> dict[str, Any] | None:
    """Return the options of `run` for the ``words`` after `submit`, or None if typer must read them."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument("task", nargs="?", default="")
    parser.add_argument("args", nargs="?", default="[]")
    parser.add_argument("--cluster", "-c")
    parser.add_argument("--wait", action=argparse.BooleanOptionalAction, default=True)
    parser.add_argument("--timeout", type=float)
    parser.add_argument("--queue", default="")
    parser.add_argument("--countdown", type=int)
    parser.add_argument("--list", dest="listed", action="store_true")
    try:
        options, unknown = parser.parse_known_args(words)
    except argparse.ArgumentError:
        return None
    # argparse takes a negative number for an argument, and typer for an option.
    is_unusual = unknown or "--" in words or options.task.startswith("-") or options.args.startswith("-")
    inherited = os.environ.get(cluster_variable.VARIABLE) if options.cluster is None else None
    if options.cluster is None:
        options.cluster = inherited or DEFAULT_CLUSTER
    if is_unusual or has_vault(options.cluster):
        return None
    if inherited:
        cluster_variable.announce(inherited)
    return vars(options)


def run(cluster: str, *, wait: bool, **options: Any) -> NoReturn:
    """Call `script.submit` with these options, print its output, and exit."""

    def resume(task_id: str) -> str:
        state = f"clusterkit task show {task_id} --cluster {quote(cluster)} shows the task's state"
        return state if resources.INSTALLED else ""  # the default hint names a script of the checkout

    def send() -> None:
        with contextlib.ExitStack() as stack:
            if wait:
                options["on_progress"] = stack.enter_context(task_bar())
            output = script.submit(cluster, wait=wait, resume=resume, **options)
        sys.stdout.write(f"{output}\n")

    script.run(send)
