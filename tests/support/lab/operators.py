"""Operators who run one lab cluster, each from their own clone of the app's repository."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.state.credentials.vault import PASSWORD_VARIABLE
from tests.support.clusters.load import Load, has_started
from tests.support.harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, eventually
from tests.support.lab import labapp
from tests.support.lab.labcluster import LabCluster


@dataclass
class Operator(LabCluster):
    """A person with a clone, the vault password and SSH access. The first, Ann, works in this checkout."""

    person: str = "ann"
    environment: dict[str, str] = field(default_factory=dict)

    @property
    def model(self) -> Cluster:
        return loader.load(self.name, self.root)

    def clone(self, root: Path) -> Operator:
        """Copy the inventory and the app to ``root``, for the person after whom that folder is named."""
        for folder in (self.directory, self.root / labapp.source(self)):
            shutil.copytree(folder, root / folder.relative_to(self.root))
        directory = root / self.directory.relative_to(self.root)
        hosts = directory / "hosts.yml"  # it names the lab's SSH key by a relative path
        if hosts.exists():
            hosts.write_text(hosts.read_text().replace("{{ inventory_dir }}", str(self.directory)))
        password = {PASSWORD_VARIABLE: self.password_file.read_text()}
        return Operator(self.name, directory, person=root.name, environment=password)

    @contextlib.contextmanager
    def started(self, *arguments: str, group: str = "cluster") -> Iterator[subprocess.Popen[str]]:
        """Start `clusterkit GROUP ...`, and kill it after the block."""
        with subprocess.Popen(
            [BIN / "clusterkit", group, *arguments, "--cluster", self.name],
            cwd=self.root,
            env={**ENVIRONMENT, "CLUSTERKIT_OPERATOR": self.person, **self.environment},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                yield process
            finally:
                if process.poll() is None:
                    os.killpg(process.pid, signal.SIGKILL)

    def run(self, *arguments: str, code: int = 0, group: str = "cluster") -> tuple[str, str]:
        with self.started(*arguments, group=group) as process:
            output, log = process.communicate(timeout=MAKE_TIMEOUT)
        assert process.returncode == code, f"{arguments}\n{output}\n{log}"
        return output, log

    def json(self, *arguments: str) -> Any:
        return json.loads(self.run(*arguments, "--json")[0])

    def status(self) -> dict[str, Any]:
        with self.started("status", "--json") as process:
            output, log = process.communicate(timeout=MAKE_TIMEOUT)
        assert output, log
        return dict(json.loads(output))

    def history(self) -> list[tuple[str, str, str]]:
        return [(entry["who"], entry["command"].split()[1], entry["outcome"]) for entry in self.json("audit")]


def wait_for_version(load: Load, version: str) -> None:
    """Assert that the next 30 tasks run on ``version``."""
    first = load.sent
    eventually(lambda: has_started(load, first + 30), what="more tasks run", every=2)
    assert {execution.version for execution in load.executions() if execution.number >= first} == {version}
