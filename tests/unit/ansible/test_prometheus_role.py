"""Tests for the `prometheus` role's cleanup of a host that no longer runs Prometheus."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

import jinja2
import yaml

TASKS = Path(__file__).parents[3] / "ansible" / "roles" / "prometheus" / "tasks" / "service.yml"


def test_removes_configuration_and_keeps_data(tmp_path: Path) -> None:
    folders = {"__prometheus_directory": tmp_path / "it's", "__prometheus_alertmanager": tmp_path / "other"}
    for folder in folders.values():
        (folder / "data").mkdir(parents=True)
        (folder / "data" / "kept.yml").touch()
        (folder / "with-passwords.yml").touch()
    (command,) = (
        task["ansible.builtin.raw"]
        for task in yaml.safe_load(TASKS.read_text())
        if "ansible.builtin.raw" in task
    )
    environment = jinja2.Environment(autoescape=False)  # noqa: S701 - no HTML
    environment.filters["quote"] = lambda path: shlex.quote(str(path))
    line = environment.from_string(command).render(**folders)
    outputs = [subprocess.run(["/bin/sh", "-c", line], capture_output=True, check=True).stdout for _ in "ab"]
    assert {path.name for path in tmp_path.rglob("*.yml")} == {"kept.yml"}
    assert [bool(one) for one in outputs] == [True, False], (
        "the second run changes nothing, and reports no change"
    )
