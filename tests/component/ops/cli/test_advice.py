"""Messages and guides use one command syntax, and name only commands and options that exist."""

from __future__ import annotations

import ast
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from clusterkit.entry import make
from clusterkit.entry.main import parser
from clusterkit.ops.cli import options
from clusterkit.ops.inventory.loader import load
from tests.support.commands.maketargets import MAKE
from tests.support.harness import ENVIRONMENT, ROOT

#: These files explain the make aliases.
ALIASES = {
    "deploy/clusterkit/entry/make.py",
    "docs/howto/install.md",
    "README.md",
}
PRODUCT = ("ansible", "clients", "compose", "deploy", "tasks")
GUIDES = ("docs/*.md", "README.md", "CONTRIBUTING.md", "SECURITY.md")
#: The words of a command: up to the end of the line, clause, code span or shell command.
WORDS = r"""((?:'[^'\n]*'|"[^"\n]*"|(?! clusterkit |[.:] )[^\n`;,()|&#"])*)"""
NAMES = "|".join(parser().commands)
#: In prose, "clusterkit" starts a command only before a command's name, and not in "a clusterkit cluster".
COMMAND = re.compile(rf"(?:(?:`|\./)clusterkit |(?<!\b[aA] )\bclusterkit (?=(?:{NAMES})\b(?!-))){WORDS}")
#: Names of make variables that also occur in Dockerfiles and in apps' settings.
COMMON = {"ALL", "NAME", "HOST", "DEBIAN", "RELEASE"}


def as_text(node: ast.AST) -> str:
    """Return the text of a string or of a `cluster.command(...)` call, with X for each computed value."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(map(as_text, parts))
        case ast.Call(func=ast.Attribute(value=ast.Name(id=name))) if re.fullmatch(
            r"app|resp|\w*commands", name
        ):
            return ""  # Typer's decorator, or a command of the store
        case ast.Call(
            func=ast.Attribute(
                value=ast.Name(id="DEAD" | "source") | ast.Attribute(attr="source"), attr="command"
            ),
            args=[verb],
        ):
            return f"failed {as_text(verb)} --dead"  # `Source.command` returns only a subcommand
        case ast.Call(func=ast.Attribute(attr="command"), args=[ast.Constant(value=str()), *_] as words):
            return f"`clusterkit {' '.join(map(as_text, words))} --cluster X`"
    return "X"


def read(path: Path) -> str:
    """Return a file's text. Of a Python file, return the strings and commands."""
    text = path.read_text(encoding="utf-8")
    if path.suffix != ".py":
        return text
    nodes = list(ast.walk(ast.parse(text)))
    parts = {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
    return "\n".join(as_text(node) for node in nodes if node not in parts)


@pytest.fixture(scope="module")
def texts() -> dict[str, str]:
    """The text of each product file and guide, by its path."""
    names = subprocess.check_output(["git", "ls-files", *PRODUCT, *GUIDES], cwd=ROOT, text=True).splitlines()
    own = (name for name in names if not name.endswith(".min.js"))  # a library's minified code has no prose
    return {name: read(ROOT / name) for name in own if (ROOT / name).is_file()}


def mistakes(text: str) -> Iterator[str]:
    """Yield each unknown subcommand or option of the `clusterkit` commands in ``text``."""
    for found in COMMAND.finditer(text):
        command, words = parser(), re.sub(r"""'[^']*'|"[^"]*\"""", "X", found[1]).rstrip(".").split()
        while words and hasattr(command, "commands") and re.fullmatch(r"[a-z][a-z-]*", words[0]):
            command = command.commands.get(words.pop(0))
        known = {"--help", "-h"}
        for parameter in command.params if command else ():
            known.update(parameter.opts, parameter.secondary_opts)
        own = words[: words.index("--")] if "--" in words else words  # the rest is another program's
        used = {word.partition("=")[0] for word in own if re.match(r"--?[a-z]", word)}
        if command is None or used - known:
            yield f"clusterkit {found[1]}"


@pytest.mark.parametrize(
    ("text", "is_wrong"),
    [
        ("run clusterkit host drain h4 --force, then pass --other", False),
        ("clusterkit deploys clusters", False),
        ("clusterkit run -- flask --app shop run", False),
        ("clusterkit run --app shop -- flask", True),
        ("run clusterkit cluster drian h4", True),
        ("run `clusterkit clustre up`", True),
        ("./clusterkit cluster up --forced", True),
    ],
)
def test_finds_unknown_commands_and_options(text: str, *, is_wrong: bool) -> None:
    assert bool(list(mistakes(text))) == is_wrong


def test_every_command_in_a_message_or_guide_exists(texts: dict[str, str]) -> None:
    assert sum(len(COMMAND.findall(text)) for text in texts.values()) > 500
    assert [f"{name}: {mistake}" for name, text in texts.items() for mistake in mistakes(text)] == []


def test_no_message_or_guide_uses_a_make_alias(texts: dict[str, str]) -> None:
    targets = make.targets()
    variables = {name for command in targets.values() for name in make.variables(command)} - COMMON
    hyphenated = "|".join(target for target in targets if "-" in target)
    alias = re.compile(rf"\bmake\s+(?:{'|'.join(targets)})\b|(?<![\w/#.-])(?:{hyphenated})(?![\w-]|\.\w)")
    variable = re.compile(rf"(?<![\w-])(?:{'|'.join(variables)})=")
    found = [
        f"{name}: {line.strip()}"
        for name, text in texts.items()
        if name not in ALIASES
        for line in text.splitlines()
        if alias.search(line) or (variable.search(line) and not name.startswith("docs/performance"))
    ]
    assert found == []


def test_reminds_of_the_cluster_option_only_if_a_command_lacks_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("CLUSTER", raising=False)
    example, step = load("example", ROOT), "run clusterkit up"
    assert options.advice(example, step) == f"{step} (for this cluster, add --cluster example)"
    assert options.advice(load("local", ROOT), step) == step
    for complete in (example.command("cluster up"), "clusterkit lab up", "upgrade clusterkit first"):
        assert options.advice(example, complete) == complete


@pytest.mark.parametrize(
    "command", [[*MAKE, "compose-up", "CLUSTER=local"], ["./clusterkit", "compose", "up", "-c", "local"]]
)
def test_make_and_the_launcher_print_the_same_advice(command: list[str]) -> None:
    done = subprocess.run(command, cwd=ROOT, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    assert "next:  clusterkit up --cluster local\n" in done.stderr
