"""A command imports and builds only what it needs."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import TYPE_CHECKING

import pytest
from typer.testing import CliRunner

from clusterkit.entry import main
from clusterkit.ops.cli import submit

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.component
_MODELS = "clusterkit.ops.inventory.model"
_SLOW = {
    *(_MODELS, "ansible", "kombu.entity", "cryptography", "httpx", "pydantic", "redis", "typer"),
    "urllib.request",
}


@pytest.mark.parametrize(
    ("arguments", "code", "needed"),
    [
        ("--help", 0, {"typer"}),
        ("cluster up --help", 0, {"typer", "pydantic"}),  # Typer converts values with it
        ("submit add", 13, {"kombu.entity", "cryptography", "redis", "urllib.request"}),
        ("task search", 13, {_MODELS, "httpx", "pydantic", "typer", "urllib.request"}),
    ],
)
def test_imports_only_the_slow_packages_that_it_needs(
    tmp_path: Path, arguments: str, code: int, needed: set[str]
) -> None:
    (tmp_path / "deploy" / "clusters").mkdir(parents=True)
    command = [sys.executable, "-X", "importtime", "-m", "clusterkit", *arguments.split()]
    environment = os.environ | {"CLUSTER": "nowhere"}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    imported = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert (done.returncode, "clusterkit.entry.start" in imported) == (code, True)
    assert imported & _SLOW <= needed


@pytest.mark.parametrize(
    ("words", "arguments"),
    [
        ("run", "-- {COMMAND}..."),
        ("exec", "-- {COMMAND}..."),
        ("failed retry", "[ID]..."),
        ("cluster restart", "[SERVICE]..."),
        ("cluster rollback", "[RELEASE]"),
    ],
)
def test_the_usage_line_has_one_pair_of_brackets_for_an_argument(words: str, arguments: str) -> None:
    output = CliRunner().invoke(main.app, [*words.split(), "--help"]).output
    assert output.splitlines()[0].endswith(f"{words} [OPTIONS] {arguments}")


@pytest.mark.parametrize(
    "words", ["", "cluster", "cluster up", "cluster import", "task", "task list", "submit"]
)
def test_help_is_the_same_without_the_options_of_other_commands(words: str) -> None:
    arguments = [*words.split(), "--help"]
    reduced = CliRunner().invoke(main._only_named(main.app, arguments), arguments)
    assert (reduced.exit_code, reduced.output) == (0, CliRunner().invoke(main.app, arguments).output)


@pytest.mark.parametrize(
    "words",
    [
        *("", "--list", "add", "add [1] --no-wait", "--no-wait --wait -c lab add {}"),
        "--cluster=other add [] --timeout 1.5 --queue cpu --countdown -3",
    ],
)
@pytest.mark.parametrize("variable", ["", "mine"])
def test_the_quick_parser_of_submit_agrees_with_typer(
    monkeypatch: pytest.MonkeyPatch, words: str, variable: str
) -> None:
    monkeypatch.setenv("CLUSTER", variable)
    monkeypatch.setattr(submit, "has_vault", lambda _: False)
    command = main.parser().commands["submit"]
    assert submit.parse(words.split()) == command.make_context("submit", words.split()).params


@pytest.mark.parametrize(
    "words",
    ["--help", "-h", "add --no", "add -1", "add [] more", "--timeout soon", "--queue", "-c hosts add"],
)
def test_typer_handles_help_mistakes_and_a_cluster_on_hosts(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, words: str
) -> None:
    (tmp_path / "deploy/clusters/hosts").mkdir(parents=True)
    (tmp_path / "deploy/clusters/hosts/vault.yml").touch()
    monkeypatch.chdir(tmp_path)
    assert submit.parse(["add"])
    assert submit.parse(words.split()) is None


def test_completes_the_options_of_a_command() -> None:
    request = {
        "_CLUSTERKIT_COMPLETE": "complete_bash",
        "COMP_WORDS": "clusterkit submit --q",
        "COMP_CWORD": "2",
    }
    answer = subprocess.check_output(
        [sys.executable, "-m", "clusterkit"], env=os.environ | request, text=True
    )
    assert answer == "--queue\n"


@pytest.mark.parametrize("name", ["up", "status", "logs"])
def test_a_short_command_runs_under_its_full_name(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["clusterkit", name, "--cluster", "nowhere"])
    with pytest.raises(SystemExit, match="13"):
        main.main()
    assert "nowhere" in capsys.readouterr().err
    assert sys.argv[1:3] == ["cluster", name], "the audit log records these words"
