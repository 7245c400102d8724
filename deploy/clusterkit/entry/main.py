"""Add the extras to the core's commands, run the chosen command, and turn its error into an exit code."""

from __future__ import annotations

import os
import sys
from functools import cache
from typing import Any, NoReturn

import typer

from clusterkit.extras.cli import compare, drills, importing, lab
from clusterkit.ops.cli import options
from clusterkit.ops.cli.main import app, cluster_commands
from clusterkit.ops.common import resources
from clusterkit.runtime.errors import BadInputError, ClusterkitError, report
from clusterkit.runtime.util.pipes import is_read

__all__ = ["app", "main", "parser"]

app.add_typer(lab.commands, name="lab")
app.command()(drills.drill)
app.command()(compare.compare)
cluster_commands.command("import")(importing.import_tasks)


@cache
def parser() -> Any:
    """Return the root Click command of the `clusterkit` CLI. The command is built once and cached."""
    return typer.main.get_command(app)


#: Removed commands. Each fails with the name of its successor.
_REPLACED = {
    **dict.fromkeys(
        ("app export", "app rotate", "app remove"),
        "each app on its own cluster or servers (docs/howto/existing-servers.md#several-apps)",
    ),
    "task costs": "clusterkit task search, or open Flower's Overview (docs/howto/debug.md)",
}


def _refuse_replaced(arguments: list[str]) -> None:
    old = " ".join(arguments[:2])
    if old in _REPLACED:
        raise BadInputError(f"the command `{old}` has been replaced", next_step=f"run {_REPLACED[old]}")


def main() -> NoReturn:
    """Run the command and exit with its exit code. A closed output pipe (`| head`) is not an error."""
    printed = os.dup(1)  # rich redirects descriptor 1 after a broken pipe
    try:
        _refuse_replaced(sys.argv[1:])
        parser()(prog_name="clusterkit")  # exits, with 2 for a usage error and 130 for Ctrl-C
    except ClusterkitError as error:
        for cluster in options.loaded:
            error.next_step = options.advice(cluster, error.next_step)
        code = report(error)
        if resources.INSTALLED and "docs/" in f"{error} {error.next_step}":
            typer.echo(f"docs:  {resources.DOCS}", err=True)
        sys.exit(code)
    except SystemExit as stop:
        sys.exit(0 if stop.code == 1 and not is_read(printed) else stop.code)
    sys.exit(0)
