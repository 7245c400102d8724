"""Usage errors, exit codes and help of the `clusterkit` command."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest
from typer.testing import CliRunner

from clusterkit.entry.main import app, parser
from clusterkit.ops.cli import headings
from tests.support.commands import forkserver
from tests.support.harness import BIN, ENVIRONMENT, ROOT


def clusterkit(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [BIN / "clusterkit", *arguments],
        cwd=ROOT,
        env=forkserver.environment(ENVIRONMENT),
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    ("arguments", "code", "output"),
    [
        (("cluster", "upp"), 2, "upp"),
        (("down",), 2, "Did you mean 'clusterkit cluster down' or "),
        (("undrain", "h1"), 2, "Did you mean 'clusterkit host undrain'?"),
        (("clustr",), 2, "Did you mean 'cluster'?"),
        (("cluster", "up", "--colour"), 2, "--colour"),
        (("cluster", "status", "--cluster", "nowhere"), 13, "nowhere"),
        (("drill", "--table", "a", "b"), 2, "repeat --table"),
        (("cluster", "status", "--probe", "--watch"), 2, "cannot be combined"),
        (("cluster", "logs", "--lines", "0"), 2, "greater than or equal to 1"),
    ],
)
def test_usage_error_has_no_traceback(arguments: tuple[str, ...], code: int, output: str) -> None:
    done = clusterkit(*arguments)
    assert done.returncode == code
    assert output in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (("drill", "--list", "--cluster", "local"), 0),  # by rich
        (("cluster", "status", "--help"), 0),  # by typer
        (("cluster", "status", "--cluster", "nowhere"), 13),
    ],
)
def test_exits_quietly_when_stdout_is_closed(arguments: tuple[str, ...], code: int) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    done = subprocess.run(
        [sys.executable, "-m", "clusterkit", *arguments],
        cwd=ROOT,
        stdout=writing,
        stderr=subprocess.PIPE,
        text=True,
        check=False,
    )
    os.close(writing)
    assert done.returncode == code, done.stderr
    assert bool(done.stderr) == bool(code), "errors are still reported"


def test_keeps_working_when_stderr_is_closed() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    work = "from clusterkit.ops.cli.console import stderr; stderr.print(1); stderr.print(2); print('done')"
    done = subprocess.run(
        [sys.executable, "-c", work], stdout=subprocess.PIPE, stderr=writing, text=True, check=False
    )
    os.close(writing)
    assert (done.returncode, done.stdout) == (0, "done\n")


def test_a_release_starts_without_importing_celery_or_redis() -> None:
    module = "clusterkit.ops.operations.release.commands"
    code = f"import sys, {module}; print({{'celery', 'redis'}} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, check=True)
    assert done.stdout == "set()\n"


@pytest.mark.parametrize("command", ["up", "status", "logs", "restart", "down", "destroy"])
def test_every_command_has_help_with_examples(command: str) -> None:
    output = clusterkit("cluster", command, "--help").stdout
    spelling = command if command in headings.SHORT else f"cluster {command}"
    assert f"\n    clusterkit {spelling}" in output


def listed_in_help(*group: str) -> dict[str, list[str]]:
    """Return the commands under each heading of a group's help."""
    output = CliRunner().invoke(app, [*group, "--help"]).output
    assert not re.search(r"^  .*\.\.\.$", output, re.MULTILINE), "a summary is truncated"
    sections = dict(re.findall(r"^(\w[\w ]+):\n((?:  .+\n)+)", output, re.MULTILINE))
    del sections["Options"]
    return {title: re.findall(r"^  (\w+(?: \w+)?)  ", rows, re.MULTILINE) for title, rows in sections.items()}


@pytest.mark.parametrize(
    "group", ["", *(name for name, command in parser().commands.items() if hasattr(command, "commands"))]
)
def test_help_lists_every_command_once(group: str) -> None:
    commands = (parser().commands[group] if group else parser()).commands
    listed = [name for names in listed_in_help(*group.split()).values() for name in names if " " not in name]
    assert sorted(listed) == sorted(name for name, command in commands.items() if not command.hidden)


def test_help_starts_with_the_commands_of_the_first_week() -> None:
    first = listed_in_help()["Get started"]
    assert next(iter(listed_in_help())) == "Get started"
    assert (len(first), first[:7]) == (11, ["init", "check", "up", "status", "logs", "release", "rollback"])
    assert next(iter(listed_in_help("cluster").values()))[:2] == ["up", "status"]


def test_help_lists_exit_codes() -> None:
    assert "7 cluster unhealthy" in " ".join(clusterkit("--help").stdout.split())
