"""Find the `celery` commands and the exported variables in a command line and the scripts that it names."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass, field
from itertools import groupby, takewhile
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click
from celery.bin.celery import celery

from clusterkit.ops.inventory.env_files import UNKNOWN, expand

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_ASSIGNMENT: Final = re.compile(r"[A-Za-z_]\w*=")
#: The program, or its entry point as watchfiles takes it.
_CELERY: Final = re.compile(r"(\S*/)?celery|celery\.__main__\.main")
_MIGRATION: Final = re.compile(r"\b(manage\.py migrate|alembic upgrade|flask db upgrade)\b")
#: A script's arguments, such as `$1` and `$@`.
_POSITIONAL: Final = re.compile(r"\$[1-9@*]|\$\{[1-9@*][^{}]*\}")
#: How a word changes the number of open conditions.
_NESTING: Final = {"if": 1, "case": 1, "fi": -1, "esac": -1}
#: A file such as `.env.local` that a line sources, or reads in another way, as in `export $(cat .env)`.
_ENV_FILE: Final = re.compile(
    r"""(?:(?<!\S)\.|source|cat|grep .*|<|-file|dotenv -f)[ ="']+([\w./-]*\.env\b[\w.-]*)"""
)


class Command(NamedTuple):
    """A `celery` command, such as `worker`, at ``place`` (`file:line`)."""

    name: str
    options: dict[str, Any]
    """The unconverted values by Celery's parameter names. Options that Celery lacks have the value None."""
    place: str
    is_conditional: bool = False


def lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield the number and the text of each line that is no comment, joined with its continuation lines."""
    for match in re.finditer(r"(?m)^(?![ \t]*#)(?:.*\\[ \t]*\n(?:[ \t]*#.*\n)*)*.+", text):
        yield text.count("\n", 0, match.start()) + 1, re.sub(r"\\[ \t]*\n([ \t]*#.*\n)*", " ", match[0])


def split(line: str) -> list[list[str]]:
    """Return the words of each command in ``line``, or [] if its quotes do not match."""
    line = re.sub(r"\$\([^()]*\)|`[^`]*`", UNKNOWN, line)
    lexer = shlex.shlex(re.sub(r"\s#[^'\"]*$|\s\d(?=>)", " ", line), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    lexer.commenters = ""  # shlex would also cut a word at a `#`
    try:
        groups = groupby(lexer, lambda word: bool(word) and not word.strip(lexer.punctuation_chars))
        return [list(words) for is_operator, words in groups if not is_operator]
    except ValueError:
        return []


@dataclass
class Scanner:
    """Collects ``commands``, ``migrations`` as command -> place, and ``exported`` as name -> (value, place).

    ``script`` returns the name and text of the shell script that a word names, or None.
    """

    variables: dict[str, str]
    script: Callable[[str], tuple[str, str] | None]
    commands: list[Command] = field(default_factory=list)
    exported: dict[str, tuple[str, str]] = field(default_factory=dict)
    migrations: dict[str, str] = field(default_factory=dict)
    assigned: list[tuple[str, str]] = field(default_factory=list)
    """The value and place of every assignment, exported or not."""
    variable_files: dict[str, str] = field(default_factory=dict)
    """Each `.env` file that a line reads -> the line's place."""
    _seen: set[str] = field(default_factory=set)
    _depth: int = 0

    def scan(self, line: str, place: str, *, is_conditional: bool = False) -> None:
        """Read one ``line`` of shell code."""
        self.migrations |= dict.fromkeys(_MIGRATION.findall(line), place)
        self.variable_files |= dict.fromkeys(_ENV_FILE.findall(line), place)
        for words in split(line):
            self._depth += _NESTING.get(words[0], 0)
            if words[0] in {"echo", "printf"}:
                continue
            start = next((index for index, word in enumerate(words) if _CELERY.fullmatch(word)), None)
            rest = words[1:] if words[0] in {"export", "env"} else words
            assignments = list(takewhile(_ASSIGNMENT.match, rest))
            for name, _, text in (word.partition("=") for word in assignments):
                if is_conditional and name in self.variables:  # usually a default for an unset variable
                    continue
                value = text if f"{name}='" in line else expand(text, self.variables)
                self.variables[name] = UNKNOWN if is_conditional else value
                self.assigned.append((value, place))
                if words[0] == "export" or start is not None:
                    self.exported[name] = (self.variables[name], place)
            if start is None:
                for word in rest[len(assignments) :]:
                    self._follow(word, place)
            else:
                arguments = expand(" ".join(words[start + 1 :]), self.variables).split()
                # The word may come twice, as in `gosu celery celery worker`.
                while arguments[:1] in (["celery"], ["--args"]):
                    del arguments[0]
                in_branch = is_conditional or self._depth > 0 or line.startswith(("[", "test "))
                self.commands += [
                    each._replace(is_conditional=in_branch) for each in _parse(arguments, place)
                ]

    def _follow(self, word: str, place: str) -> None:
        if word in self._seen:
            return
        self._seen.add(word)
        if " " in word:  # as after `sh -c`
            for _, line in lines(word):
                self.scan(line, place)
        elif script := self.script(expand(word, self.variables)):
            name, text = script
            for number, line in lines(_POSITIONAL.sub(UNKNOWN, text)):
                self.scan(line, f"{name}:{number}", is_conditional=line[0].isspace())


def _parse(arguments: list[str], place: str) -> Iterator[Command]:
    # Only Celery's parser is used: the types and callbacks of its options would import the app.
    def parse(parameters: list[click.Parameter]) -> tuple[dict[str, Any], list[str]]:
        command = click.Command("celery", params=parameters)
        context = click.Context(command, ignore_unknown_options=True)
        return command.make_parser(context).parse_args(list(arguments))[:2]

    try:
        name = next((word for word in parse(celery.params)[1] if word in {*celery.commands, "flower"}), "")
        if name in {"worker", "beat"}:
            # Both sets at once, because Celery 4 also took `-A` after the subcommand.
            options, rest = parse([*celery.params, *celery.commands[name].params])
            unknown = [word.partition("=")[0].lstrip("-") for word in rest if word[0] in {"-", UNKNOWN}]
            yield Command(name, dict.fromkeys(unknown) | options, place)
        elif name == "flower":
            yield Command(name, {}, place)
    except click.UsageError:  # the caller reports a project without a worker
        return
