"""Terminal output and confirmation prompts shared by the commands."""

import json
import os
import sys
from contextlib import contextmanager
from dataclasses import asdict
from typing import Any
lazy from collections.abc import Callable, Iterator
lazy from pathlib import Path

import typer
from rich.console import Console
from rich.markup import escape
from rich.text import Text

from clusterkit.ops.common.progress import Progress
from clusterkit.runtime.errors import BadInputError, InterruptedByUserError, linked
lazy from clusterkit.ops.inventory.model import Cluster


class _LinkingConsole(Console):
    """A console that completes a path such as `docs/support.md` with the folder of the installed guides."""

    def print(self, *objects: Any, **options: Any) -> None:
        """Print ``objects``, as `Console.print` does."""
        super().print(*map(_linked, objects), **options)


def _linked(message: object) -> object:
    if isinstance(message, Text) and linked(message.plain) != message.plain:
        return Text.from_markup(linked(message.markup), emoji=False)
    return linked(message) if isinstance(message, str) else message


class _PipeSafeConsole(_LinkingConsole):
    """A console that lets the command continue after its pipe closes: `clusterkit cluster up 2>&1 | head`."""

    def on_broken_pipe(self) -> None:
        """Discard all further output."""
        os.dup2(os.open(os.devnull, os.O_WRONLY), self.file.fileno())


def _standard_output() -> Console:
    # A pipe has no width. At Rich's default of 80 columns, tables would split the names that grep looks for.
    has_width = Console().is_terminal or "COLUMNS" in os.environ
    return _LinkingConsole(width=None if has_width else 200)


stdout = _standard_output()
#: Standard output of a command that must keep running when its reader is gone.
live_stdout = _PipeSafeConsole()
stderr = _PipeSafeConsole(stderr=True)


def print_json(value: Any) -> None:
    """Print ``value`` as indented JSON. A dataclass appears as its `to_json()`, or else as its fields."""
    typer.echo(json.dumps(value, indent=2, default=_to_json))


def _to_json(value: Any) -> Any:
    return value.to_json() if hasattr(value, "to_json") else asdict(value)


def print_result[T](
    cluster: Cluster, result: T, show: Callable[[Cluster, T, Console], None], *, as_json: bool
) -> None:
    """Print an operation's ``result`` as JSON, or as text by calling ``show``."""
    if as_json:
        print_json(result)
    else:
        show(cluster, result, stdout)


def print_export(cluster: Cluster, paths: list[Path], firewall: str, then: str, *, as_json: bool) -> None:
    """Print the ``paths`` of an export. As text, add a note about the ``firewall`` and the step ``then``."""
    if as_json:
        print_json([str(path) for path in paths])
        return
    private = f"cluster {cluster.name} is private to this machine: other machines cannot connect"
    note = firewall if cluster.on_hosts else private
    for line in filter(None, (*paths, note and f"note      {note}", f"next      {then}")):
        print_line(line)


def print_line(line: object, *, markup: bool = False) -> None:
    """Print ``line`` without highlighting or wrapping. ``markup`` enables Rich's style tags."""
    stdout.print(line, markup=markup, emoji=False, highlight=False, soft_wrap=True)


def print_warnings(*warnings: object) -> None:
    """Print each warning to standard error. Brackets are not parsed as Rich markup."""
    for warning in warnings:
        stderr.print(f"[yellow]warning[/] {escape(str(warning))}", highlight=False, soft_wrap=True)


@contextmanager
def single_phase(title: str, phase: str) -> Iterator[Callable[[str], None]]:
    """Show the progress of a command with one phase. Yield a function that sets the current activity."""
    with Progress(title, [phase], stderr) as progress:
        progress.start(phase)
        yield progress.doing


def confirm(question: str, refusal: BadInputError, declined: str) -> None:
    """Prompt for confirmation.

    Raises:
        BadInputError: if standard input is not a terminal. The caller supplies this error as ``refusal``.
        InterruptedByUserError: if the user answers no. The error message is ``declined``.
    """
    if not sys.stdin.isatty():
        raise refusal
    if not typer.confirm(question, err=True):
        raise InterruptedByUserError(declined)


def confirm_action(action: str, declined: str) -> None:
    """Prompt for confirmation of ``action``, such as "drop 3 tasks". Raise the errors of `confirm`."""
    refusal = BadInputError(
        f"{declined}: this command would {action}", next_step="to confirm, repeat the command with --yes"
    )
    confirm(f"{action[0].upper()}{action[1:]}?", refusal, declined)


def confirm_steps(steps: str, warning: str, *, yes: bool) -> None:
    """Print the planned ``steps``, then prompt for confirmation unless ``yes`` is true.

    Raises:
        BadInputError: if standard input is not a terminal. The message includes ``warning``.
        InterruptedByUserError: if the user answers no.
    """
    stderr.print(steps, markup=False, emoji=False, highlight=False, soft_wrap=True)
    if yes:
        return
    refusal = BadInputError(
        f"nothing was changed: {warning}", next_step="to confirm, repeat the command with --yes"
    )
    confirm("Proceed?", refusal, "nothing was changed")


def print_rotation(export: str, second_step: str, *, finish: bool) -> None:
    """Print the outcome of a rotation's step. ``second_step`` is the command that is still to run, if any."""
    if second_step:
        print_line("the old and the new secrets are both valid")
        print_line(f"next      {export}, and restart every client with its new export")
        print_line(f"then      {second_step}; it cannot see a client that is idle or stopped")
        return
    print_line("the old secrets are revoked, and their connections are closed")
    if not finish:
        print_line(f"next      {export}, and restart every client with its new export")
