"""Usage errors, exit codes and help of the `clusterkit` command."""

from __future__ import annotations

import os
import subprocess
import sys

import forkserver
import pytest
from harness import BIN, ENVIRONMENT, ROOT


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
        (("dlq", "list"), 2, "failed list --dead"),
        (("cluster", "move", "--to", "green"), 2, "cluster import --from"),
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


def test_startup_does_not_import_heavy_packages() -> None:
    code = (
        "import sys, clusterkit.ops.cli.make;"
        " print({'ansible', 'celery', 'cryptography', 'httpx', 'redis'} & set(sys.modules))"
    )
    done = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, check=True)
    assert done.stdout == "set()\n"


def test_a_release_starts_without_importing_celery_or_redis() -> None:
    code = "import sys, clusterkit.ops.operations.rollout; print({'celery', 'redis'} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True, check=True)
    assert done.stdout == "set()\n"


@pytest.mark.parametrize("command", ["up", "status", "logs", "restart", "down", "destroy"])
def test_every_command_has_help_with_examples(command: str) -> None:
    output = clusterkit("cluster", command, "--help").stdout
    assert f"\n    clusterkit cluster {command}" in output


@pytest.mark.parametrize(
    ("group", "first"),
    [("", "cluster broker"), ("cluster", "preflight up status"), ("broker", "restart")]
    + [(group, "") for group in ("failed", "queue", "schedule", "secrets", "producer", "lab", "compose")],
)
def test_help_lists_common_commands_first_and_truncates_no_summary(group: str, first: str) -> None:
    output = clusterkit(*group.split(), "--help").stdout
    listed = output.partition("Commands:\n")[2].partition("\n\n")[0].splitlines()
    assert " ".join(line.split()[0] for line in listed).startswith(first)
    assert [line for line in listed if line.endswith("...")] == []


def test_help_lists_exit_codes() -> None:
    assert "7 cluster unhealthy" in " ".join(clusterkit("--help").stdout.split())
