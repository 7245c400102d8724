"""Find the `celery` commands and the exported variables in a command line and the scripts that it names."""

import re
import shlex
from dataclasses import dataclass, field
from itertools import groupby, takewhile
from typing import Any, Final, NamedTuple
lazy from collections.abc import Callable, Iterator

import click
from celery.bin.celery import celery

from clusterkit.ops.inventory.env_files import UNKNOWN, expand

_ASSIGNMENT: Final = re.compile(r"[A-Za-z_]\w*=")
#: The program, or its entry point as watchfiles takes it.
_CELERY: Final = re.compile(r"(\S*/)?celery|celery\.__main__\.main")
_MIGRATION: Final = re.compile(r"\b(manage\.py migrate|alembic upgrade(?: heads?)?|flask db upgrade)\b")
#: A script's arguments, such as `$1` and `$@`.
_POSITIONAL: Final = re.compile(r"\$[1-9@*]|\$\{[1-9@*][^{}]*\}")
#: The options of a `celery` command. Elsewhere, arguments stay unknown, because they may be secret.
_OPTIONS: Final = re.compile(r"celery +[-a-z](?:\\ *\n|[^;&|\n])*")
#: A script that has one of these may change its arguments, or have a function with its own.
_CHANGES_ARGUMENTS: Final = re.compile(r"\b(shift\b|set --|function )|\w *\(\)")
#: Suggests that a command runs Celery, unlike the scheduler's files and the host of a URL.
_MENTION: Final = re.compile(rf"(?<!//)celery(?!\w*[.-](pid|schedule))|{UNKNOWN}.* worker\b")
#: A command that runs none of its arguments. `2` is left of `>&2 echo`.
_HARMLESS: Final = re.compile(
    r"((2|if|elif|then|else|do|!) )*(echo|printf|rm|touch|mkdir|ch(own|mod)|cd|\[+|test) "
)
#: How a word changes the number of open conditions.
_NESTING: Final = frozendict({"if": 1, "case": 1, "fi": -1, "esac": -1})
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
    unread: list[str] = field(default_factory=list)
    """The place of each command that mentions Celery, but adds nothing to ``commands``."""
    _seen: set[str] = field(default_factory=set)
    _depth: int = 0

    def scan(self, line: str, place: str, *, is_conditional: bool = False) -> None:
        """Read one ``line`` of shell code."""
        self.migrations |= dict.fromkeys(_MIGRATION.findall(line), place)
        self.variable_files |= dict.fromkeys(_ENV_FILE.findall(line), place)
        for words in split(line) or [["", line]]:  # with an open quote, the line can still mention Celery
            self._depth += _NESTING.get(words[0], 0)
            if _HARMLESS.match(" ".join(words)):
                continue
            rest = words[1:] if words[0] in {"export", "env"} else words
            assignments = list(takewhile(_ASSIGNMENT.match, rest))
            own = {}
            for name, _, text in (word.partition("=") for word in assignments):
                if is_conditional and name in self.variables:  # usually a default for an unset variable
                    continue
                value = text if f"{name}='" in line else expand(text, self.variables)
                self.variables[name] = UNKNOWN if is_conditional else value
                self.assigned.append((value, place))
                own[name] = (self.variables[name], place)
            before = (len(self.commands), len(self.unread))
            in_branch = is_conditional or self._depth > 0 or line.startswith(("[", "test "))
            rest = [
                word if " " in word else expand(word, self.variables) for word in rest[len(assignments) :]
            ]
            for index, word in enumerate(rest, start=1):
                arguments = expand(" ".join(rest[index:]), self.variables)
                # The word may also name a queue or a user, as in `gosu celery ./start`.
                if _CELERY.fullmatch(word) and (command := _parse(arguments, place)):
                    self.commands.append(command._replace(is_conditional=in_branch))
                    break
                self._follow(word, place, arguments)
            if words[0] == "export" or len(self.commands) > before[0]:
                self.exported |= own
            is_condition = words[0] == "case" or line.lstrip().startswith(f"{words[0]})")
            is_explained = is_condition or before != (len(self.commands), len(self.unread))
            if not is_explained and _MENTION.search(" ".join(rest)):
                self.unread.append(place)

    def _follow(self, word: str, place: str, arguments: str) -> None:
        def argument(match: re.Match[str]) -> str:
            given = {str(number): each for number, each in enumerate([arguments, *arguments.split()])}
            return expand("${" + re.sub("^[@*]", "0", match[0].strip("${}")) + "}", given)

        if word in self._seen:  # a script may call itself
            return
        self._seen.add(word)
        if " " in word:  # as after `sh -c`
            for _, line in lines(word):
                self.scan(line, place)
        elif script := self.script(word):
            name, text = script
            if not _CHANGES_ARGUMENTS.search(text):
                text = _OPTIONS.sub(lambda options: _POSITIONAL.sub(argument, options[0]), text)
            for number, line in lines(_POSITIONAL.sub(UNKNOWN, text)):
                self.scan(line, f"{name}:{number}", is_conditional=line[0].isspace())
        self._seen.remove(word)


def _parse(text: str, place: str) -> Command | None:
    # Only Celery's parser is used: the types and callbacks of its options would import the app.
    def parse(parameters: list[click.Parameter]) -> tuple[dict[str, Any], list[str]]:
        command = click.Command("celery", params=parameters)
        context = click.Context(command, ignore_unknown_options=True)
        return command.make_parser(context).parse_args(re.sub("^(celery |--args )+", "", text).split())[:2]

    try:
        name = next((word for word in parse(celery.params)[1] if word in {*celery.commands, "flower"}), "")
        if name in {"worker", "beat"}:
            # Both sets at once, because Celery 4 also took `-A` after the subcommand.
            options, rest = parse([*celery.params, *celery.commands[name].params])
            unknown = [word.partition("=")[0].lstrip("-") for word in rest if word[0] in {"-", UNKNOWN}]
            return Command(name, dict.fromkeys(unknown) | options, place)
    except click.UsageError:
        return None
    return Command(name, {}, place) if name == "flower" else None
