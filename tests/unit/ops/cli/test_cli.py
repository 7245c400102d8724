"""The command line itself: usage, exit codes, help."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[4]


def clusterkit(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "clusterkit", *arguments],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    ("arguments", "code", "said"),
    [
        (("cluster", "upp"), 2, "upp"),
        (("cluster", "up", "--colour"), 2, "--colour"),
        (("cluster", "status", "--cluster", "nowhere"), 13, "nowhere"),
        (("cluster", "check"), 2, "is now `clusterkit cluster status --probe`"),
        (("drill", "list"), 2, "is now `clusterkit drill --list`"),
        (("drill", "--table", "a", "b"), 2, "repeat --table"),
        (("cluster", "status", "--probe", "--watch"), 2, "cannot be combined"),
        (("cluster", "logs", "--lines", "0"), 2, "greater than or equal to 1"),
    ],
)
def test_a_mistake_in_the_call_is_told_without_a_traceback(
    arguments: tuple[str, ...], code: int, said: str
) -> None:
    done = clusterkit(*arguments)
    assert done.returncode == code
    assert said in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (("drill", "--list", "--cluster", "local"), 0),  # by rich
        (("cluster", "status", "--help"), 0),  # by typer
        (("cluster", "status", "--cluster", "nowhere"), 13),
    ],
)
def test_a_command_ends_quietly_when_nobody_reads_what_it_prints(
    arguments: tuple[str, ...], code: int
) -> None:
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
    assert bool(done.stderr) == bool(code), "an error is still told"


def test_work_goes_on_when_nobody_reads_of_its_progress() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    work = "from clusterkit.ops.cli.options import stderr; stderr.print(1); stderr.print(2); print('done')"
    done = subprocess.run(
        [sys.executable, "-c", work], stdout=subprocess.PIPE, stderr=writing, text=True, check=False
    )
    os.close(writing)
    assert (done.returncode, done.stdout) == (0, "done\n")


def test_no_command_waits_for_packages_that_only_some_need() -> None:
    code = (
        "import sys, clusterkit.ops.cli.make;"
        " print({'ansible', 'celery', 'cryptography', 'httpx', 'redis'} & set(sys.modules))"
    )
    done = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, check=True)
    assert done.stdout == "set()\n"


@pytest.mark.parametrize("command", ["up", "status", "logs", "restart", "down", "destroy"])
def test_every_command_has_help_with_examples(command: str) -> None:
    said = clusterkit("cluster", command, "--help").stdout
    assert f"\n    clusterkit cluster {command}" in said


@pytest.mark.parametrize(
    ("group", "first"), [("", "cluster broker"), ("cluster", "preflight up status"), ("broker", "restart")]
)
def test_the_help_lists_first_what_is_needed_first_and_cuts_nothing_off(group: str, first: str) -> None:
    said = clusterkit(*group.split(), "--help").stdout
    listed = said.partition("Commands:\n")[2].splitlines()
    assert " ".join(line.split()[0] for line in listed).startswith(first)
    assert [line for line in listed if line.endswith("...")] == []


def test_the_exit_codes_are_in_the_help() -> None:
    assert "7 it answers but is not well" in " ".join(clusterkit("--help").stdout.split())
