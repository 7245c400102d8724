"""Translate ``make submit TASK=name WAIT=no`` into ``clusterkit submit name --no-wait``.

The Makefile runs ``python -m clusterkit.entry.make TARGET GOAL...``. Each make variable is named after a
CLI option or argument. Values are read from ``MAKEFLAGS``, because it holds only the variables from make's
command line, exactly as typed. Environment variables are not in ``MAKEFLAGS``.
"""

import os
import re
import shlex
import sys
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cache
from pathlib import Path
from typing import Any, Final, get_args

from clusterkit.entry import start

if __name__ == "__main__":
    start.tune_collector()

lazy from collections.abc import Iterator, Mapping, Sequence

from clusterkit.entry.main import main, parser
from clusterkit.ops.cli.headings import SHORT
from clusterkit.ops.common.makeflags import BOOLEANS, command_line_variables
from clusterkit.runtime.errors import BadInputError, report
from clusterkit.runtime.util.suggest import did_you_mean

#: Accepted by every target: the interpreter that deploy/bootstrap creates .venv with.
_INTERPRETER: Final = "PYTHON"
#: The variables that the audit log omits.
_UNLOGGED: Final = ("CLUSTER", "YES")


@dataclass(frozen=True)
class Variable:
    """A make variable and the CLI option or argument that it maps to."""

    name: str
    words: tuple[str, ...]
    """The option, then its negative form if any. Empty for a positional argument."""
    is_flag: bool
    many: bool
    required: bool
    is_path: bool
    help: str
    environment: str
    """The environment variable that the option also reads, if any."""

    def arguments(self, target: str, value: str) -> list[str]:
        """Return the CLI arguments that correspond to setting this make variable to ``value``.

        Raises:
            BadInputError: a flag's value is not yes or no, or a list has unbalanced quotes.
        """
        if self.is_flag:
            if value.lower() not in BOOLEANS:
                raise BadInputError(
                    f"make {target}: {self.name}={value} is neither yes nor no",
                    next_step=f"pass {self.name}=yes, or omit it",
                )
            return list(self.words[:1] if BOOLEANS[value.lower()] else self.words[1:])
        try:
            values = shlex.split(value) if self.many else [value]
        except ValueError as error:
            raise BadInputError(
                f"make {target}: cannot parse {self.name}={value}: {error}",
                next_step="escape or remove the stray quote or backslash; separate the values with spaces",
            ) from None
        if self.is_path:  # a shell expands `~` only at the start of a word
            values = [os.path.expanduser(item) for item in values]  # noqa: PTH111 - keeps the text as typed
        return [word for item in values for word in (*self.words[:1], item)] if value else []


@cache
def targets() -> dict[str, Any]:
    """Map each make target, such as `cluster-up`, to its Click command, in the order of the help text."""
    return {"-".join(words): command for words, command in _commands(parser()) if words[0] not in SHORT}


def _commands(command: Any, words: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    for name, inner in getattr(command, "commands", {}).items():
        yield from _commands(inner, (*words, name))
    if not (hasattr(command, "commands") or command.hidden):
        yield words, command


def variables(command: Any) -> dict[str, Variable]:
    """Return the make variables for the options and arguments of ``command``, keyed by variable name."""
    parsed = [_variable(parameter) for parameter in command.params]
    return {variable.name: variable for variable in parsed}


def _variable(parameter: Any) -> Variable:
    option = parameter.param_type_name == "option"
    word = parameter.opts[0] if option else (parameter.metavar or parameter.name)
    words = (*parameter.opts[:1], *parameter.secondary_opts[:1]) if option else ()
    many = parameter.nargs == -1 or (option and parameter.multiple)
    annotation = parameter.type_descriptor.annotation
    return Variable(
        re.sub(r"[^A-Z0-9]+", "_", word.upper()).strip("_"),
        words,
        bool(getattr(parameter, "is_flag", False)),
        many,
        parameter.required,
        Path in (annotation, *get_args(annotation)),
        parameter.help or "",
        parameter.envvar or "",
    )


def arguments(target: str, typed: Mapping[str, str]) -> list[str]:
    """Convert a make target and the user's make variables (``typed``) into `clusterkit` arguments.

    Raises:
        BadInputError: a variable is unknown, missing or invalid.
    """
    known = variables(targets()[target])
    typed = {name: value for name, value in typed.items() if name != _INTERPRETER}
    for name in typed:
        if name not in known:
            raise BadInputError(
                f"make {target} does not accept {name}",
                next_step=did_you_mean(name, known, otherwise="it accepts") if known else "omit it",
            )
    options: list[str] = []
    positions: list[str] = []
    omitted = ""
    for variable in known.values():
        value = typed.get(variable.name, "")
        if variable.required and not value:
            required = " ".join(f"{variable.name}=..." for variable in known.values() if variable.required)
            raise BadInputError(
                f"make {target}: {variable.name} is missing ({variable.help.rstrip('.')})",
                next_step=f"make {target} {required}",
            )
        if variable.words:
            options += variable.arguments(target, value) if variable.name in typed else []
        elif not value:
            omitted = omitted or variable.name
        elif omitted:  # this value would take the position of the omitted argument
            raise BadInputError(
                f"make {target}: {variable.name} needs {omitted} to be set as well",
                next_step=f"add {omitted}=...",
            )
        else:
            positions += variable.arguments(target, value)
    end_of_options = ["--"] if any(position.startswith("-") for position in positions) else []
    return [*target.split("-", 1), *options, *end_of_options, *positions]


def run() -> None:
    """Run the command for the make target in ``argv[1]``. ``argv[2:]`` lists all targets given to make."""
    target, goals = sys.argv[1], sys.argv[2:]
    try:
        typed = _variables_for(target, goals)
        words = arguments(target, typed)
    except BadInputError as error:
        sys.exit(report(error))
    logged = {name: value for name, value in typed.items() if name not in _UNLOGGED}
    sys.argv = ["clusterkit", *arguments(target, logged)]
    main(words)


def _variables_for(target: str, goals: Sequence[str]) -> dict[str, str]:
    """Return the make variables that the user set for ``target``. ``goals`` are all targets given to make.

    A variable whose option has an environment variable, such as FROM, goes into `os.environ` instead.
    CLUSTER stays, because some commands accept it only from the command line.
    """
    typed, known = command_line_variables(os.environ.get("MAKEFLAGS", "")), variables(targets()[target])
    others = {name for goal in goals if goal in targets() for name in variables(targets()[goal])}
    nested = int(os.environ.get("MAKELEVEL", "1")) > 1
    for name in tuple(typed):
        if name in known:
            if known[name].environment and name != "CLUSTER":  # keeps a URL out of the audit log
                os.environ[known[name].environment] = typed.pop(name)
        elif name in others or (nested and not get_close_matches(name, known)):
            # The variable is meant for another goal, or for a parent make.
            del typed[name]
    return typed


if __name__ == "__main__":
    run()
