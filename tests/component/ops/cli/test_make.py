"""Translation of make targets and variables into `clusterkit` arguments."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from unittest.mock import patch

import pytest

from clusterkit.entry import make
from clusterkit.runtime.errors import BadInputError
from tests.support.commands.maketargets import MAKE
from tests.tools.reference import ROOT

#: Replaces .venv/bin/python and prints its arguments and environment. The tests then call `make.run` in
#: their own process, which avoids importing the commands for each case.
STUB_PYTHON = """#!{python} -IS
import json, os, sys
print(json.dumps([sys.argv[2:], dict(os.environ)]))
"""


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a minimal checkout with the Makefile and a stub interpreter."""
    folder = tmp_path_factory.mktemp("checkout")
    shutil.copy(ROOT / "Makefile", folder)
    for file in ("requirements/bootstrap.txt", "requirements/control.txt", "pyproject.toml"):
        (folder / file).parent.mkdir(exist_ok=True)
        (folder / file).touch()
    for file in ("tasks/pyproject.toml", "deploy/bootstrap", ".venv/bin/python"):
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).touch()
    (folder / ".venv/bin/python").write_text(STUB_PYTHON.format(python=sys.executable))
    (folder / ".venv/bin/python").chmod(0o755)
    (folder / "deploy/bootstrap").chmod(0o755)
    (folder / ".venv/.ready").touch()
    return folder


Typed = Callable[..., list[list[str]]]


@pytest.fixture
def typed(checkout: Path, monkeypatch: pytest.MonkeyPatch) -> Typed:
    """Return a function that runs make and returns the `clusterkit` arguments of each goal."""
    commands: list[list[str]] = []
    monkeypatch.setattr(make, "main", commands.append)

    def typed(*words: str, environment: Mapping[str, str] = {}) -> list[list[str]]:
        usual = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "MFLAGS"))}
        done = subprocess.run(
            ["make", *words] if "-f" in words else [*MAKE, *words],
            cwd=checkout,
            env={**usual, **environment},
            capture_output=True,
            text=True,
            check=True,
        )
        commands.clear()
        for arguments, given in map(json.loads, done.stdout.splitlines()):
            with patch.dict(os.environ, given, clear=True), patch.object(sys, "argv", arguments):
                make.run()
        return list(commands)

    return typed


def refused(typed: Typed, capsys: pytest.CaptureFixture[str], *words: str) -> str:
    """Return the error message for an invalid make command line."""
    with pytest.raises(SystemExit) as stop:
        typed(*words)
    assert stop.value.code == BadInputError.exit_code
    return capsys.readouterr().err


@pytest.mark.parametrize(
    "value",
    [
        "delivery-limit; echo INJECTED",
        "it's broken",
        "my backup.tar",
        '["$5", "$(shell echo no)", "${HOME}", "`id`"]',
        "a\\b \\ c  d",
        "#1 = 100 %",
        "--force",
        "two\nlines",
        "größer",
    ],
)
def test_passes_values_verbatim(typed: Typed, value: str) -> None:
    [drain] = typed("host-drain", "HOST=h4", f"REASON={value}")
    assert drain == ["host", "drain", "--reason", value, "h4"]
    [restore] = typed("cluster-restore", f"FILE={value}")
    assert restore == ["cluster", "restore", *(["--"] if value.startswith("-") else []), value]


@pytest.mark.parametrize(
    ("words", "arguments"),
    [
        (["host-drain", "HOST=h4", "FORCE=yes"], ["host", "drain", "--force", "h4"]),
        (["host-drain", "HOST=h4", "FORCE=1", "JSON=true"], ["host", "drain", "--force", "--json"]),
        (["host-drain", "HOST=h4", "FORCE=0", "REASON="], ["host", "drain", "h4"]),
        (["worker-scale", "N=8", "NODE=cpu"], ["worker", "scale", "cpu", "8"]),
        (["failed-retry", "ID=a1 b2"], ["failed", "retry", "a1", "b2"]),
        (["cluster-destroy", "CLUSTER=lab", "YES=yes"], ["cluster", "destroy", "--cluster", "lab", "--yes"]),
        (["compare", "N=4", "TASK=m:f"], ["compare", "-n", "4", "m:f"]),
        (["submit", "TASK=t", "WAIT=0"], ["submit", "--no-wait", "t"]),
        (["drill", "DRILL=random", "SEED=7"], ["drill", "--seed", "7", "random"]),
        (["drill", "TABLE=a 'b c'"], ["drill", "--table", "a", "--table", "b c"]),
        (["cluster-up", "PYTHON=python3.12"], ["cluster", "up"]),
    ],
)
def test_variables_are_options_and_arguments(typed: Typed, words: list[str], arguments: list[str]) -> None:
    [command] = typed(*words)
    assert command[: len(arguments)] == arguments


def test_ignores_environment_variables(typed: Typed) -> None:
    environment = {"HOST": "laptop", "FORCE": "1", "TASK": "x", "N": "4", "ALL": "1", "REASON": "full"}
    assert typed("cluster-destroy", environment={"CLUSTER": "lab", "YES": "1"}) == [["cluster", "destroy"]]
    assert typed("lab-destroy", environment=environment) == [["lab", "destroy"]]
    assert typed("failed-retry", environment=environment) == [["failed", "retry"]]
    assert typed("compare", environment=environment) == [["compare"]]


def test_make_e_passes_variables_or_fails(typed: Typed, capsys: pytest.CaptureFixture[str]) -> None:
    # make 4.4 (Debian 14) passes the variables; make 4.3 hides them.
    try:
        assert typed("-e", "host-drain", "HOST=h4") == [["host", "drain", "h4"]]
    except SystemExit:
        assert "cannot read command-line variables under make -e" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["cluster-up", "BUNDEL=x"], "make cluster-up does not accept BUNDEL\nnext:  Did you mean 'BUNDLE'?"),
        (["cluster-status", "FORCE=1"], "it accepts: CLUSTER, WATCH, PROBE, TIMEOUT, JSON"),
        (["worker-scale", "N=8"], "NODE is missing (Worker node name from the inventory)"),
        (["worker-scale"], "next:  make worker-scale NODE=... N=..."),
        (["queue-dump", "FILE=x.q"], "QUEUE is missing"),
        (["host-drain", "HOST=h4", "FORCE=perhaps"], "FORCE=perhaps is neither yes nor no"),
        (["submit", "ARGS=[30]"], "ARGS needs TASK"),
        (["failed-retry", "ID=it's"], "No closing quotation"),
    ],
)
def test_rejects_invalid_variables(
    typed: Typed, capsys: pytest.CaptureFixture[str], words: list[str], message: str
) -> None:
    assert message in refused(typed, capsys, *words)


def test_ignores_variables_of_a_parent_make(
    checkout: Path, typed: Typed, capsys: pytest.CaptureFixture[str]
) -> None:
    rule = "ship: ; @$(MAKE) --no-print-directory -f Makefile cluster-up TIMES=1\n"
    (checkout / "outer.mk").write_text(rule)
    assert typed("-f", "outer.mk", "ship", "STAGE=prod") == [["cluster", "up", "--times"]]
    assert "Did you mean 'BUNDLE'?" in refused(typed, capsys, "-f", "outer.mk", "ship", "BUNDEL=x")


def test_each_goal_gets_only_its_own_variables(typed: Typed) -> None:
    assert typed("cluster-up", "cluster-status", "TIMES=1", "JSON=1") == [
        ["cluster", "up", "--times", "--json"],
        ["cluster", "status", "--json"],
    ]


def test_expands_tilde_in_paths(typed: Typed) -> None:
    [command] = typed("cluster-backup", "FILE=~/lab.backup", environment={"HOME": "/home/me"})
    assert command[-1] == "/home/me/lab.backup"


def test_bare_make_lists_the_commands_of_the_readme() -> None:
    done = subprocess.run(["make"], cwd=ROOT, capture_output=True, text=True, check=True)
    listed = re.findall(r"^  ([a-z-]+) ", done.stdout, re.MULTILINE)
    commands = [target for target in listed if target in make.targets()]
    assert commands == ["cluster-up", "submit", "flower", "compare", "cluster-destroy"]
    assert "test" in listed


def test_a_removed_alias_names_its_command() -> None:
    done = subprocess.run(["make", "host-drain"], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 2
    assert "`./clusterkit host drain`" in done.stderr


def test_replaces_the_environment_only_for_another_interpreter(checkout: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(checkout, tmp_path / "checkout")
    (folder / ".venv/bin/python").unlink()
    (folder / ".venv/bin/python").symlink_to(sys.executable)
    (folder / "requirements/dev.txt").touch()

    def is_replaced(*words: str) -> bool:
        environment = {"PATH": os.environ["PATH"], "PYTHON": "/set/for/another/tool"}
        plan = subprocess.check_output(["make", "--dry-run", *words], cwd=folder, env=environment, text=True)
        return "deploy/bootstrap --replace" in plan

    assert is_replaced("cluster-up", "PYTHON=/another/python")
    assert not is_replaced("cluster-up", f"PYTHON={sys.executable}")
    assert not is_replaced("cluster-up")
    assert not is_replaced("newest", "PYTHON=/another/python")
