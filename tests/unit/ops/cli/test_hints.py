"""Hints use the syntax that the user typed, and name only commands that exist."""

from __future__ import annotations

import ast
import json
import shlex
import subprocess
from collections.abc import Iterator

import pytest
from harness import BIN, ENVIRONMENT, ROOT
from rich.text import Text

from clusterkit.ops.cli import console, make, views
from clusterkit.ops.common import hints
from clusterkit.ops.common.progress import Progress


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("run `make cluster-up`.", "run `clusterkit cluster up`."),
        ("make cluster-drain CLUSTER=a HOST=h.4.", "clusterkit cluster drain h.4 --cluster a."),
        ("(make cluster-up CLUSTER='/a b', or", "(clusterkit cluster up --cluster '/a b', or"),
        ("make cluster-restart SERVICE='a b'; c", "clusterkit cluster restart a b; c"),
        ("make submit ARGS='[1, 2]' TASK=t WAIT=no", "clusterkit submit t '[1, 2]' --no-wait"),
        ("[b]make cluster-rotate NEW_CA=1[/]", "[b]clusterkit cluster rotate --new-ca[/]"),
        ("make dlq-show ID=..., or", "clusterkit dlq show ID, or"),
        ("make lab-down first (HOST=... for one)", "clusterkit lab down first (--host ... for one)"),
        ("pass FORCE=yes or set TIMEOUT=", "pass --force or set --timeout"),
    ],
)
def test_converts_make_syntax(text: str, shown: str) -> None:
    assert make.syntax(["cluster", "drain", "h1"]).convert(text) == shown


@pytest.mark.parametrize("text", ["make it so", "make devices", "cmake dev", "LANG=C DB_HOST=a ?HOST=b"])
def test_leaves_other_text_alone(text: str) -> None:
    assert make.syntax(["cluster", "drain"]).convert(text) == text


def as_text(node: ast.AST) -> str:
    """Return the text of a string or of a `cluster.make(...)` call, with 1 for each computed value."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(map(as_text, parts))
        case ast.FormattedValue(value=value):
            return as_text(value)
        case ast.Call(func=ast.Attribute(attr="make"), args=[ast.Constant(value=str(target))]):
            return " ".join(
                [f"make {target} CLUSTER=1", *(f"{one.arg}=1" for one in node.keywords if one.arg)]
            )
    return "1"


def hints_in_the_source() -> Iterator[str]:
    texts = [path.read_text() for path in (ROOT / "ansible").rglob("*.yml")]
    for path in (*(ROOT / "deploy/clusterkit").rglob("*.py"), *(ROOT / "ansible").rglob("*.py")):
        nodes = list(ast.walk(ast.parse(path.read_text())))
        parts = {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
        texts += [as_text(node) for node in nodes if node not in parts]
    groups = tuple({target.partition("-")[0] + "-" for target in make.targets()})
    for found in hints.COMMAND.finditer("\n".join(texts)):
        if f"{found['target']}-".startswith(groups):
            yield found[0]


def test_every_hint_in_the_source_converts_to_a_valid_command() -> None:
    found, syntax = set(hints_in_the_source()), make.syntax([])
    assert len(found) > 100
    assert [hint for hint in found if not syntax.convert(hint).startswith("clusterkit ")] == []
    for hint in found:
        target = hint.split()[1]
        command = make.targets()[target]
        arguments = shlex.split(syntax.convert(hint))[1 + len(target.split("-", 1)) :]
        _, unused, _ = command.make_parser(command.context_class(command)).parse_args(arguments)
        assert unused == [], hint


@pytest.mark.parametrize(
    ("command", "hint"),
    [
        (["make", "compose-up", "CLUSTER=local"], "make cluster-up CLUSTER=local"),
        ([f"{BIN}/clusterkit", "compose", "up", "-c", "local"], "clusterkit cluster up --cluster local"),
    ],
)
def test_error_uses_the_syntax_that_was_typed(command: list[str], hint: str) -> None:
    done = subprocess.run(command, cwd=ROOT, env=ENVIRONMENT, capture_output=True, text=True, check=False)
    assert f"next:  {hint}\n" in done.stderr


def test_converts_messages_but_not_data(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(hints, "syntax", make.syntax([]))
    console.print_json({"findings": [{"fix": "make dev"}], "dead_letters": ["make dev"]})
    printed = json.loads(capsys.readouterr().out)
    assert printed == {"findings": [{"fix": "clusterkit dev"}], "dead_letters": ["make dev"]}

    progress = Progress("", [], console.stdout)
    console.print_line("make dev")
    views._print(console.stdout, "problem", "make dev", "red")
    progress.notify("make dev")
    assert capsys.readouterr().out.count("clusterkit dev") == 3

    console.stdout.print(Text("make dev"))  # as log lines are printed
    progress.show("make dev", "make dev")
    assert capsys.readouterr().out.count("make dev") == 3
