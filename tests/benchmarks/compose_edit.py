"""Measure `clusterkit compose up` after a one-line edit of the example app: its time and its new layers.

    python -m tests.benchmarks.compose_edit [--edits N] [CHECKOUT ...]

Each checkout needs its `.venv`. The projects run side by side and take turns, so that a drift in the
machine's speed affects all of them.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import shutil
import statistics
import subprocess
import tempfile
import time
import uuid
from dataclasses import dataclass, field
from pathlib import Path

from rich.console import Console

from clusterkit.ops.build.images import docker
from clusterkit.ops.cli.options import ROOT
from clusterkit.ops.common.tables import new_table


@dataclass
class Project:
    """A copy of the example app in ``folder``, which the command of ``checkout`` runs."""

    checkout: Path
    folder: Path
    seconds: list[float] = field(default_factory=list)
    megabytes: list[float] = field(default_factory=list)
    layers: list[str] = field(default_factory=list)

    def create(self, port_base: int) -> None:
        shutil.copytree(self.checkout / "tasks", self.folder / "tasks")
        inventory = "deploy/clusters/compose"
        settings = shutil.copytree(self.checkout / inventory, self.folder / inventory) / "group_vars/all.yml"
        settings.write_text(settings.read_text().replace("26000", str(port_base)))

    def run(self, *arguments: str) -> str:
        command = [str(self.checkout / ".venv/bin/clusterkit"), "compose", *arguments]
        return subprocess.run(command, cwd=self.folder, stdout=subprocess.PIPE, text=True, check=True).stdout

    def edit(self) -> None:
        """Add a line to the app, and record what `up` costs."""
        with (self.folder / "tasks/tasks/text.py").open("a") as file:
            file.write(f"# {uuid.uuid4()}\n")
        started = time.monotonic()
        name = json.loads(self.run("up", "--json"))["project"]
        self.seconds.append(time.monotonic() - started)
        image = docker("inspect", "--format={{.Image}}", f"{name}-worker-io-1").strip()
        # The sizes are in bytes. A cached layer keeps its time of creation.
        layers = docker("history", "--human=false", "--format={{.Size}} {{.CreatedAt}}", image).splitlines()
        self.megabytes.append(
            sum(int(layer.split()[0]) for layer in layers if layer not in self.layers) / 1e6
        )
        self.layers = layers


def main() -> None:
    """Start a project for each checkout, edit the apps in turns, and print the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkouts", nargs="*", type=Path, default=[ROOT])
    parser.add_argument("--edits", type=int, default=3)
    options = parser.parse_args()
    projects = []
    with contextlib.ExitStack() as stack:
        for index, checkout in enumerate(options.checkouts):
            project = Project(checkout.resolve(), Path(stack.enter_context(tempfile.TemporaryDirectory())))
            project.create(29_100 + 10 * index)
            stack.callback(project.run, "down", "--volumes")
            projects.append(project)
        for _ in range(1 + options.edits):  # the first round starts the projects, and is not counted
            for project in projects:
                project.edit()
    table = new_table("After a one-line edit", "checkout", "median s", "each s", "new layers, MB")
    for project in projects:
        seconds = project.seconds[1:]
        each = ", ".join(f"{value:.1f}" for value in seconds)
        median = statistics.median(seconds)
        table.add_row(str(project.checkout), f"{median:.1f}", each, f"{max(project.megabytes[1:]):.2f}")
    Console().print(table)


if __name__ == "__main__":
    main()
