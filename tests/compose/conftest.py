"""A Compose project shared by these tests, with its own name and ports."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from clusterkit.ops.build import images
from clusterkit.ops.compose import plan
from clusterkit.ops.inventory import loader
from tests.support.harness import MAKE_TIMEOUT, WAIT_TIMEOUT, disown

ROOT = Path(__file__).resolve().parents[2]
BIN = ROOT / ".venv" / "bin"
NAME = "ctest"
#: Avoids the ports of the `compose` inventory (26000), which may be running from this checkout.
PORT_BASE = 29_000
ENVIRONMENT = {name: value for name, value in os.environ.items() if name not in {"CLUSTER", "YES"}}


@dataclass(frozen=True)
class ComposeProject:
    """The project under test and its inventory."""

    directory: Path

    @property
    def home(self) -> Path:
        return ROOT / ".cluster" / NAME

    def command(
        self, *arguments: str, group: str = "compose", code: int = 0
    ) -> subprocess.CompletedProcess[str]:
        """Run a command of ``group``. Fail with its output unless it exits with ``code``."""
        command = [str(BIN / "clusterkit"), group, *arguments, "--cluster", str(self.directory)]
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=MAKE_TIMEOUT,
            check=False,
        )
        if done.returncode != code:
            pytest.fail(f"{group} {' '.join(arguments)}: {done.returncode}\n{done.stdout}\n{done.stderr}")
        return done

    def up(self, *options: str) -> dict[str, Any]:
        result: dict[str, Any] = json.loads(self.command("up", "--json", *options).stdout)
        return result

    def status(self, code: int = 0) -> dict[str, Any]:
        result: dict[str, Any] = json.loads(
            self.command("status", "--json", group="cluster", code=code).stdout
        )
        return result

    def client(self, script: str, *arguments: str) -> str:
        """Run a script of clients/ as a user would, and return what it prints."""
        command = [str(BIN / "python"), str(ROOT / "clients" / script), "--cluster", NAME, *arguments]
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=ENVIRONMENT,
            capture_output=True,
            text=True,
            timeout=WAIT_TIMEOUT,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    def container(self, service: str) -> dict[str, Any]:
        """Return `docker inspect` of a service's container."""
        labels = [
            f"label=com.docker.compose.service={service}",
            f"label=com.docker.compose.project={self.name}",
        ]
        filters = [part for label in labels for part in ("--filter", label)]
        found = images.docker("ps", "--all", "--quiet", *filters).split()
        result: dict[str, Any] = json.loads(images.docker("inspect", *found))[0]
        return result

    @property
    def name(self) -> str:
        return plan.project(loader.load(str(self.directory), ROOT), []).name


@pytest.fixture(scope="module")
def compose(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ComposeProject]:
    """The running project. Tests must leave it healthy."""
    if problem := images.engine_problem():
        if os.environ.get("CI"):
            pytest.fail(f"no Docker engine: {problem}")
        pytest.skip(f"no Docker engine: {problem}")
    directory = tmp_path_factory.mktemp("clusters") / NAME
    shutil.copytree(ROOT / "deploy" / "clusters" / "compose", directory)
    settings = directory / "group_vars" / "all.yml"
    text = settings.read_text().replace("port_base: 26000", f"port_base: {PORT_BASE}")
    text += "secrets: {KEY: {command: echo a key, as_file: true}}\n"
    settings.write_text(text + "hooks: {before_release: [id -un; ls pyproject.toml]}\n")
    disown(NAME)
    project = ComposeProject(directory)
    if (project.home / "compose.env").exists():  # clean up after an interrupted run
        project.command("down", "--volumes")
    project.up()
    yield project
    project.command("down", "--volumes")
    shutil.rmtree(project.home)
