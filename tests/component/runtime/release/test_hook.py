"""Hook commands run in a worker node's environment, and their output is redacted."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import venv
from pathlib import Path
from typing import Any

import psutil
import pytest

from clusterkit.runtime.release.environment import file_value
from clusterkit.runtime.release.hook import TIMED_OUT, CommandResult, HookOrder
from tests.support.harness import eventually
from tests.support.inputs.special_characters import values

MODULE = ["-I", "-m", "clusterkit.runtime.release.hook"]
PROGRAM = [sys.executable, *MODULE]
KEY = "-----BEGIN KEY-----\nMIIEvQIBADANBg\n}\n"


def run(
    *commands: str, directory: Path, python: Path = Path(sys.executable), **order: Any
) -> list[CommandResult]:
    """Run commands as the roles do, without the tests' own environment."""
    given = HookOrder(
        **{
            "commands": list(commands),
            "time_limit": 60,
            "cluster_file": '{"broker_url": "amqp://worker:broker-pass@h1//"}',
            "variables": {},
            "secrets": [],
            **order,
        }
    )
    done = subprocess.run(
        [python, *MODULE],
        input=given.packed(),
        env={"PATH": "/usr/bin:/bin"},
        cwd=directory,
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    )
    return [CommandResult(**result) for result in json.loads(done.stdout)]


def test_commands_get_their_variables_byte_for_byte_and_the_releases_python(tmp_path: Path) -> None:
    (found, python) = run("env -0 > all", "command -v python", directory=tmp_path, variables=values())
    assert found == CommandResult("env -0 > all", 0, "")
    lines = (tmp_path / "all").read_bytes().decode().split("\0")[:-1]
    assert dict(line.split("=", 1) for line in lines).items() >= values().items()
    assert python.output == f"{Path(sys.executable).parent}/python\n"


def test_commands_get_the_clusters_url_under_the_apps_name(tmp_path: Path) -> None:
    run('echo "$BROKER" > url', directory=tmp_path, variables={"BROKER": "$CLUSTERKIT_BROKER_URL"})
    assert (tmp_path / "url").read_text() == "amqp://worker:broker-pass@h1//\n"


def release(folder: Path) -> tuple[Path, Path]:
    """Create an environment with this one's packages. Return its Python and its site-packages."""
    venv.create(folder / "venv")
    (packages,) = (folder / "venv").glob("lib/python*/site-packages")
    (packages / "kit.pth").write_text("\n".join(sys.path))
    return folder / "venv/bin/python", packages


def test_commands_run_in_the_apps_folder_unless_the_release_says_otherwise(tmp_path: Path) -> None:
    python, packages = release(tmp_path)

    def places() -> list[Path]:
        command = 'pwd; echo "$CLUSTERKIT_APP_FOLDER"; echo "${CLUSTERKIT_STATE_FOLDER:-$PWD}"'
        return [*map(Path, run(command, directory=tmp_path, python=python)[0].output.splitlines())]

    assert places() == [tmp_path, packages, tmp_path]  # the app came as a wheel
    (packages / "app-project").mkdir()
    assert places() == [packages / "app-project", packages / "app-project", tmp_path]
    (packages / "app-source").mkdir()
    assert places() == [packages / "app-source", packages / "app-source", tmp_path]
    (packages / "clusterkit_release-0.dist-info").mkdir()
    (packages / "clusterkit_release-0.dist-info/settings.json").write_text('{"working_directory": "state"}')
    assert places() == [tmp_path, packages / "app-source", tmp_path]


SERVICE = """
import os
from celery import Celery
from clusterkit.runtime.core.config.app_setup import set_up
from clusterkit.runtime.scheduler import scheduler

set_up()
set_up()
scheduler._create = lambda *_, **options: print(os.getcwd(), options["schedule_filename"], sep="\\n")
scheduler.scheduler_of(Celery(), lazy=True, schedule_filename="schedule")
"""


@pytest.mark.parametrize("kind", ["package", "folder", "dev"])
def test_services_run_in_the_apps_folder_and_beat_keeps_its_file(tmp_path: Path, kind: str) -> None:
    python, packages = release(tmp_path)
    (packages / ("app-project" if kind == "package" else "app-source")).mkdir()
    variables = {"CLUSTERKIT_DEV_SOURCE": str(tmp_path / "venv")} if kind == "dev" else {}
    output = subprocess.check_output([python, "-c", SERVICE], cwd=tmp_path, env=variables, text=True)
    directory, file = map(Path, output.splitlines())
    assert directory == {"package": tmp_path, "folder": packages / "app-source"}.get(kind, tmp_path / "venv")
    assert directory / file == tmp_path / "schedule"


def test_stops_at_the_first_failing_command(tmp_path: Path) -> None:
    results = run("echo one", "echo two >&2; exit 3", "echo three", directory=tmp_path)
    assert [(result.code, result.output) for result in results] == [(0, "one\n"), (3, "two\n")]


@pytest.mark.parametrize(
    ("secret", "command"),
    [
        ("hunter2", 'echo "$SECRET"'),
        ("o'ne\\n", """python -c 'import os; raise KeyError(os.environ["SECRET"])'"""),
        ("Århus\t#1", """python -c 'import json, os; print(json.dumps(os.environ["SECRET"]))'"""),
        ("postgres://me:p%40ss@db/shop", "echo p%40ss p@ss"),
        (KEY, "echo MIIEvQIBADANBg"),
        ("", "python -c 'import os; print(open(os.environ[\"CLUSTERKIT_CONFIG\"]).read())'"),
    ],
    ids=["as it is", "as Python quotes it", "as JSON has it", "password of a URL", "line", "of the cluster"],
)
def test_redacts_secrets_from_the_output(tmp_path: Path, secret: str, command: str) -> None:
    (result,) = run(command, directory=tmp_path, variables={"SECRET": secret}, secrets=["SECRET"])
    assert "***" in result.output
    for part in (
        secret,
        repr(secret)[1:-1],
        json.dumps(secret)[1:-1],
        "p@ss",
        "p%40ss",
        "MIIE",
        "broker-pass",
    ):
        assert not part or part not in result.output


def test_a_hook_has_the_umask_and_the_path_of_tasks_and_a_private_cluster_file(tmp_path: Path) -> None:
    variables = {"CLUSTERKIT_UMASK": "002", "PATH": "/opt/tools:/usr/bin"}
    (result,) = run(
        'umask; echo "$PATH"; stat -c %a "$CLUSTERKIT_CONFIG"', directory=tmp_path, variables=variables
    )
    assert result.output.splitlines() == ["0002", f"{sys.prefix}/bin:/opt/tools:/usr/bin", "600"]


def test_kills_the_process_group_of_a_command_that_times_out(tmp_path: Path) -> None:
    commands = "echo started; sleep 1000 & echo $! > pid; mv pid child; wait", "echo more"
    for limit in (1, 60):  # on a busy machine, the first limit can end the shell before it has a child
        (result, *others) = run(*commands, directory=tmp_path, time_limit=limit)
        if (tmp_path / "child").exists():
            break
    assert not others
    assert result.code == TIMED_OUT
    assert result.output == f"started\n\nkilled: it took more than {limit} s"
    child = (tmp_path / "child").read_text().strip()
    with contextlib.suppress(psutil.NoSuchProcess):
        eventually(lambda: psutil.Process(int(child)).status() == psutil.STATUS_ZOMBIE, what="the child ends")


def test_commands_wait_for_those_of_a_deployment_that_was_killed(tmp_path: Path) -> None:
    def start(command: str) -> subprocess.Popen[str]:
        order = HookOrder([command], 60, "{}", {}, [])
        program = subprocess.Popen(
            PROGRAM, cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True
        )
        assert program.stdin
        program.stdin.write(order.packed())
        program.stdin.close()
        return program

    with start("touch started; until [ -e go ]; do sleep 0.1; done; echo first >> log"):
        eventually((tmp_path / "started").exists, what="the first command starts")
        with start("echo second >> log") as second:
            with pytest.raises(subprocess.TimeoutExpired):
                second.wait(1)
            (tmp_path / "go").touch()
    assert (tmp_path / "log").read_text() == "first\nsecond\n"


def test_a_hook_reads_a_secret_file_whose_content_is_redacted(tmp_path: Path) -> None:
    variables = {"KEY": file_value(KEY.encode())}
    (result,) = run('wc -l <"$KEY"; cat "$KEY"', directory=tmp_path, variables=variables, secrets=["KEY"])
    assert result.output == "3\n***<KEY>"
