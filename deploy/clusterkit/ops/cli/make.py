"""The front door of `make`: ``make NOUN-VERB NAME=value ...`` is ``clusterkit noun verb --name value ...``.

    python -m clusterkit.ops.cli.make cluster-drain     # from a recipe, which hands no value over itself

A variable is called like the option or argument it stands for, so the commands themselves are the table of
targets and variables. Values are read from ``MAKEFLAGS``, where make keeps what was typed: no shell has read
them there, make has expanded none of them, and nothing of the environment is among them.
"""

from __future__ import annotations

import atexit
import gc
import os
import re
import shlex
import sys
from dataclasses import dataclass
from difflib import get_close_matches
from enum import StrEnum
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, get_args

if __name__ == "__main__":  # before the large imports; see ansible/bin/ansible-playbook
    gc.set_threshold(200_000)
    atexit.register(gc.freeze)

from clusterkit.ops.cli.main import main, parser
from clusterkit.ops.common.makeflags import given
from clusterkit.runtime._util.suggest import did_you_mean
from clusterkit.runtime.errors import BadInputError, report

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

#: What every target takes: which Python makes the virtual environment (deploy/bootstrap).
_OF_MAKE: Final = "PYTHON"
_YES: Final = {"1": True, "yes": True, "true": True, "": False, "0": False, "no": False, "false": False}


@dataclass(frozen=True)
class Variable:
    """A variable of a target, and what it stands for: an option, or an argument."""

    name: str
    words: tuple[str, ...]
    """The option, and its opposite where it has one; empty for an argument."""
    needed: bool
    is_yes_or_no: bool
    is_path: bool
    many: bool
    default: Any
    help: str
    environment: str
    """The environment variable that the command reads it from as well, if any."""

    def arguments(self, target: str, value: str) -> list[str]:
        """Return what the command is given for ``value``.

        Raises:
            BadInputError: the value of one that is yes or no is neither.
        """
        if self.is_yes_or_no:
            if value.lower() not in _YES:
                raise BadInputError(
                    f"make {target}: {self.name}={value} is neither yes nor no",
                    next_step=f"{self.name}=yes, or leave it out",
                )
            wanted = _YES[value.lower()]
            return list(self.words[:1] if wanted else self.words[1:])
        try:
            values = shlex.split(value) if self.many else [value]
        except ValueError as error:
            raise BadInputError(
                f"make {target}: {self.name}={value}: {error}", next_step="separate the values with spaces"
            ) from None
        if self.is_path:  # a shell expands `~` only at the start of a word
            values = [os.path.expanduser(one) for one in values]  # noqa: PTH111 - keeps the text as typed
        return [word for one in values for word in (*self.words[:1], one)] if value else []


@cache
def targets() -> dict[str, Any]:
    """Return the commands by their targets, in the order of the help."""
    return {"-".join(words): command for words, command in _commands(parser())}


def _commands(command: Any, words: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], Any]]:
    for name, inner in getattr(command, "commands", {}).items():
        yield from _commands(inner, (*words, name))
    if not hasattr(command, "commands"):
        yield words, command


def variables(command: Any) -> dict[str, Variable]:
    """Return the variables of a target by name."""
    found = [_variable(parameter) for parameter in command.params]
    return {variable.name: variable for variable in found}


def _variable(parameter: Any) -> Variable:
    option = parameter.param_type_name == "option"
    # `[ID]...` is how click shows an argument that may be left out and may be several.
    word = parameter.opts[0] if option else (parameter.metavar or parameter.name)
    words = (*parameter.opts[:1], *parameter.secondary_opts[:1]) if option else ()
    many = parameter.nargs == -1 or parameter.multiple if option else parameter.nargs == -1
    annotation = parameter.type_descriptor.annotation
    return Variable(
        re.sub(r"[^A-Z0-9]+", "_", word.upper()).strip("_"),
        words,
        parameter.required,
        bool(getattr(parameter, "is_flag", False)),
        Path in (annotation, *get_args(annotation)),
        many,
        parameter.default,
        f"{(parameter.help or '').rstrip('.')}{_choices(parameter)}",
        parameter.envvar or "",
    )


def _choices(parameter: Any) -> str:
    """Return what the value may be, where that is a list of texts."""
    annotation = parameter.type_descriptor.annotation
    if isinstance(annotation, type) and issubclass(annotation, StrEnum):
        values = [str(choice) for choice in annotation]
    else:
        values = [str(choice) for choice in get_args(annotation) if isinstance(choice, str)]
    return f" ({', '.join(values)})" if values else ""


def arguments(target: str, typed: Mapping[str, str]) -> list[str]:
    """Return the arguments of ``clusterkit`` for a target and the variables ``typed`` with it.

    Raises:
        BadInputError: a variable is not one of the target's, is missing, or its value cannot be meant.
    """
    known = variables(targets()[target])
    typed = {name: value for name, value in typed.items() if name != _OF_MAKE}
    for name in typed:
        if name not in known:
            raise BadInputError(
                f"make {target} takes no {name}",
                next_step=did_you_mean(name, known, otherwise="it takes") if known else "leave it out",
            )
    options: list[str] = []
    positions: list[str] = []
    left_out = ""
    for variable in known.values():
        value = typed.get(variable.name, "")
        if variable.needed and not value:
            needed = " ".join(f"{one.name}=..." for one in known.values() if one.needed)
            raise BadInputError(
                f"make {target}: {variable.name} is missing ({variable.help.rstrip('.')})",
                next_step=f"make {target} {needed}",
            )
        if variable.words:
            options += variable.arguments(target, value) if variable.name in typed else []
        elif not value:
            left_out = left_out or variable.name
        elif left_out:  # what stands behind it would move into its place
            raise BadInputError(
                f"make {target}: {variable.name} needs {left_out}", next_step=f"{left_out}=..."
            )
        else:
            positions += variable.arguments(target, value)
    end_of_options = ["--"] if any(position.startswith("-") for position in positions) else []
    return [*target.split("-", 1), *options, *end_of_options, *positions]


def run() -> None:
    """Run the command behind the target that is named on the command line; after it stand all of make's."""
    try:
        sys.argv = ["clusterkit", *arguments(sys.argv[1], _meant(sys.argv[1], sys.argv[2:]))]
    except BadInputError as error:
        sys.exit(report(error))
    main()


def _meant(target: str, goals: Sequence[str]) -> dict[str, str]:
    """Return what was typed for ``target``, without what the command reads from the environment."""
    typed, known = given(os.environ.get("MAKEFLAGS", "")), variables(targets()[target])
    others = {name for goal in goals if goal in targets() for name in variables(targets()[goal])}
    nested = int(os.environ.get("MAKELEVEL", "1")) > 1
    for name in tuple(typed):
        if name in known:
            if known[name].environment:  # `cluster-audit` shows commands without them
                os.environ[known[name].environment] = typed.pop(name)
        elif name in others or (nested and not get_close_matches(name, known)):
            # For another target of this make, or for another make that called this one.
            del typed[name]
    return typed


if __name__ == "__main__":
    run()
