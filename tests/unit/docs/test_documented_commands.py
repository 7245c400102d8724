"""Every `clusterkit` and `make` command in the documentation and in `--help` passes the real parser."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest
import typer

from clusterkit.entry import make
from clusterkit.entry.main import parser
from clusterkit.runtime.errors import BadInputError
from tests.support.harness import ROOT

BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
SPAN = re.compile(r"`([^`]+)`")
#: A command in a line of shell code, up to a comment, a redirection or the next command.
IN_SHELL = re.compile(
    r"""(?:^|[|&;(]) *(?:\w+=\S* +)*(?:\S*[/=])?((?:clusterkit|make) (?:'.*?'|".*?"|<\w+>|[^\n#|&;<>)])*)""",
    re.MULTILINE,
)
PLACEHOLDER = re.compile(r"[A-Z]+|.*[<$].*|\.\.\.")
GROUPS = {
    name: command.commands for name, command in parser().commands.items() if hasattr(command, "commands")
}
VERBS = {verb for commands in GROUPS.values() for verb in commands}
#: The Makefile's own targets, and the variables that each accepts.
OWN_TARGETS = {
    target: {*names.split(), "PYTHON"}
    for target, names in re.findall(
        r"^([a-z./-]+):.*\n\t(?:\$\(call only,([A-Z ]+))?", (ROOT / "Makefile").read_text(), re.MULTILINE
    )
}


def find(words: list[str]) -> tuple[Any, list[str]]:
    """Return the command or group that ``words`` start with, and the remaining words."""
    command = parser()
    while words and words[0] in getattr(command, "commands", ()):
        command, words = command.commands[words[0]], words[1:]
    return command, words


def options_of(command: Any) -> set[str]:
    return {"--help", "-h"}.union(*(param.opts + param.secondary_opts for param in command.params))


def parse(words: list[str], *, complete: bool) -> None:
    """Parse the arguments of `clusterkit`, and run nothing. Unless ``complete``, values may be missing."""
    command, rest = find(words)
    context = command.context_class(command, help_option_names=["-h", "--help"])
    if not complete and rest[-1:] and rest[-1] in options_of(command):
        rest = rest[:-1]
    values, extra, _ = command.make_parser(context).parse_args(rest)
    assert not extra or extra == ["..."], f"unexpected {extra}"
    for parameter, variable in zip(command.params, make.variables(command).values(), strict=True):
        value = values.get(parameter.name)
        if not isinstance(value, str):
            assert value or not (complete and parameter.required), f"{variable.name} is missing"
        elif not (variable.is_path or PLACEHOLDER.fullmatch(value)):
            parameter.process_value(context, value)


def parse_make(words: list[str], *, complete: bool) -> None:
    typed = {name: value for name, is_set, value in (word.partition("=") for word in words) if is_set}
    for target in (word for word in words if "=" not in word):
        if target in OWN_TARGETS:
            assert typed.keys() <= OWN_TARGETS[target], f"accepts only {OWN_TARGETS[target]}"
        else:
            assert f"\n{target}: ## " in (ROOT / "Makefile").read_text(), "no such target"
            parse(make.arguments(target, typed), complete=complete)


def commands_in(text: str) -> Iterator[tuple[str, bool]]:
    """Yield each command in Markdown, and whether it must be complete."""
    for language, code in BLOCK.findall(text):
        if language in {"sh", "ini"}:
            yield from ((line, True) for line in IN_SHELL.findall(code.replace("\\\n", " ")))
    for sentence in re.split(r"[.:]\s|\n\n|\||\n *- ", BLOCK.sub("\n\n", text)):
        spans = {span.start(): with_program(" ".join(span[1].split())) for span in SPAN.finditer(sentence)}
        named = {start: span for start, span in spans.items() if span.startswith(("clusterkit ", "make "))}
        yield from ((span, False) for span in named.values())
        commands = {start: span for start, span in named.items() if is_command(span)}
        for start, span in spans.items():
            if commands and span.startswith("--"):  # a lone option belongs to the nearest command
                _, nearest = min((abs(other - start), command) for other, command in commands.items())
                yield f"{nearest} {span}", False


def with_program(span: str) -> str:
    """Complete a command that prose has shortened, such as `cluster up`."""
    first, second, *_ = (*span.split(), "", "")
    return f"clusterkit {span}" if first in GROUPS and second in VERBS else span.removeprefix("./")


def is_command(span: str) -> bool:
    program, *words = span.split()
    return program == "clusterkit" and not hasattr(find(words)[0], "commands")


def mistakes(text: str) -> Iterator[str]:
    for line, complete in commands_in(text):
        try:
            program, *words = shlex.split(line)
            (parse if program == "clusterkit" else parse_make)(words, complete=complete)
        except (AssertionError, BadInputError, ValueError, typer.TyperException) as error:
            yield f"{line}: {error}"


@pytest.mark.parametrize(
    "text",
    [
        "```sh\nclusterkit cluster up --forced\n```",
        "```sh\ntrue && A=b ./clusterkit host drain   # no host\n```",
        "```sh\nclusterkit worker scale cpu many\n```",
        "```sh\nclusterkit cluster status prod\n```",
        "```sh\nmake cluster-up FORCED=yes\n```",
        "Run `cluster drain`.",
        "Run `failed list\n--deadly`.",
        "With `--service worker-cpu`, `cluster restart` restarts one node, but `cluster logs` shows both.",
        "Run `make cluster-status`.",
        "Run `make test TEST=x`.",
    ],
)
def test_finds_a_wrong_command(text: str) -> None:
    assert len(list(mistakes(text))) == 1


def test_every_command_in_the_documentation_parses() -> None:
    names = subprocess.check_output(
        ["git", "ls-files", "*.md", ":!CHANGELOG.md"], cwd=ROOT, text=True
    ).split()
    pages = {name: (ROOT / name).read_text(encoding="utf-8") for name in names}
    assert sum(len(list(commands_in(text))) for text in pages.values()) > 500
    wrong = [f"{name}: {mistake}" for name, text in pages.items() for mistake in mistakes(text)]
    assert not wrong, "\n".join(["a lone `--option` counts for the nearest command of its sentence", *wrong])


def test_every_command_has_examples_in_its_help_and_they_parse() -> None:
    examples = {target: command.help.partition("Examples:")[2] for target, command in make.targets().items()}
    blocks = {target: f"```sh\n{text}\n```" for target, text in examples.items()}
    assert [target for target, block in blocks.items() if not list(commands_in(block))] == []
    assert [mistake for block in blocks.values() for mistake in mistakes(block)] == []
