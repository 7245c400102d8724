"""The modules that services and deployments start by name."""

from __future__ import annotations

import base64
import json
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]


def python(*arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("CLUSTERKIT_")}
    return subprocess.run(
        [sys.executable, *arguments],
        input=stdin,
        cwd=ROOT,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )


def test_environment_command_runs_the_program() -> None:
    done = python("-I", "-m", "clusterkit.runtime.release.environment", "/bin/echo", "started")
    assert done.stdout == "started\n", done.stderr


def test_hook_command_runs_a_request() -> None:
    request = {
        "commands": ["echo ok"],
        "time_limit": 60,
        "cluster_file": "{}",
        "variables": {},
        "secrets": [],
    }
    packed = base64.b64encode(json.dumps(request).encode()).decode()
    done = python("-I", "-m", "clusterkit.runtime.release.hook", stdin=packed)
    assert json.loads(done.stdout) == [{"command": "echo ok", "code": 0, "output": "ok\n"}], done.stderr


def test_manifest_command_lists_the_tasks() -> None:
    done = python("-m", "clusterkit.runtime.release.manifest", "tasks.app:app")
    assert "tasks.probes.echo" in json.loads(done.stdout)["tasks"], done.stderr


def test_exporter_command_reads_its_options_file() -> None:
    assert "no-options.json" in python("-m", "clusterkit.runtime.services.exporter", "no-options.json").stderr


def test_celery_loads_the_bare_app() -> None:
    done = python("-m", "celery", "--app", "clusterkit.runtime.app:app", "report")
    assert done.returncode == 0, done.stderr
