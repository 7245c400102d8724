"""Add the extras to the core's commands, run the chosen command, and turn its error into an exit code."""

import copy
import os
import sys
from functools import cache
from typing import Any, NoReturn

import typer

from clusterkit.extras.cli import compare, drills, importing, lab
from clusterkit.ops.cli import headings, options
from clusterkit.ops.cli.main import app, cluster_commands
from clusterkit.runtime.errors import ClusterkitError, report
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


def _only_named(group: typer.Typer, words: list[str]) -> typer.Typer:
    """Return a copy of ``group`` in which a command that is not in ``words`` has only its name and help.

    Typer evaluates the annotations of every command before it parses, which takes a third of the start-up.
    """
    group = copy.copy(group)
    group.registered_groups = [copy.copy(inner) for inner in group.registered_groups]
    group.registered_commands = [copy.copy(command) for command in group.registered_commands]
    for inner in group.registered_groups:
        inner.typer_instance = inner.typer_instance and _only_named(inner.typer_instance, words)
    for command in group.registered_commands:
        function: Any = command.callback
        command.name = command.name or typer.main.get_command_name(function.__name__)
        if command.name not in words:
            command.help, command.callback = command.help or function.__doc__, lambda: None
    return group


def main(arguments: list[str] | None = None) -> NoReturn:
    """Run the command and exit with its exit code. A closed output pipe (`| head`) is not an error.

    ``arguments`` are parsed instead of `sys.argv`, which the audit log records.
    """
    printed = os.dup(1)  # rich redirects descriptor 1 after a broken pipe
    if sys.argv[1:2] and sys.argv[1] in headings.SHORT:
        sys.argv.insert(1, "cluster")  # readers of the audit log look for the full name
    try:
        # Shell completion passes its words in the environment, and no arguments.
        root = typer.main.get_command(_only_named(app, sys.argv)) if sys.argv[1:] else parser()
        root(arguments, prog_name="clusterkit")  # exits, with 2 for a usage error and 130 for Ctrl-C
    except ClusterkitError as error:
        for cluster in options.loaded:
            error.next_step = options.advice(cluster, error.next_step)
        sys.exit(report(error))
    except SystemExit as stop:
        sys.exit(0 if stop.code == 1 and not is_read(printed) else stop.code)
    sys.exit(0)
