"""Ansible finds the packages of modules that an earlier run left, and hosts keep their compiled code."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

ANSIBLE = Path(__file__).parents[3] / "ansible"


@pytest.fixture
def playbook(tmp_path: Path) -> Path:
    """A playbook that runs one module on this machine."""
    file = tmp_path / "playbook.yml"
    file.write_text("[{hosts: localhost, gather_facts: false, tasks: [{ansible.builtin.ping: {}}]}]")
    return file


def run(playbook: Path, **variables: str) -> str:
    """Run the playbook, and return what Ansible said."""
    environment = {
        **os.environ,
        "ANSIBLE_CONFIG": str(ANSIBLE / "ansible.cfg"),
        "ANSIBLE_HOME": str(playbook.parent / "home"),
        "ANSIBLE_CALLBACK_PLUGINS": str(ANSIBLE / "plugins" / "callback"),
        **variables,
    }
    command = [Path(sys.executable).parent / "ansible-playbook", playbook]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert "failed=0" in done.stdout
    return done.stdout + done.stderr


def code(folder: Path) -> list[Path]:
    """The compiled code of what every module imports, as a folder has it."""
    return [*folder.glob("*/ansible/module_utils/__pycache__/basic.*.pyc")]


@pytest.mark.parametrize("hosts", ["", "cache"], ids=["here", "on hosts"])
def test_a_package_and_its_compiled_code_stay_for_the_next_run(playbook: Path, hosts: str) -> None:
    unpacked = playbook.parent / (hosts or "home/modules/unpacked")
    given = {"CLUSTERKIT_KEPT_MODULES": str(unpacked) if hosts else "", "PYTHONDONTWRITEBYTECODE": ""}
    assert "kept_modules" not in run(playbook, **given), "Ansible passes it over"
    (package,) = (playbook.parent / "home" / "modules").glob("*/*.ping-*-none")
    written = package.stat().st_mtime_ns
    (compiled,) = code(unpacked)
    first = compiled.stat().st_mtime_ns
    in_use = [package.parent, compiled.parents[3]]
    for folder in in_use:
        os.utime(folder, (0, 0))
    run(playbook, **given)
    assert package.stat().st_mtime_ns == written, "it was made anew"
    assert [path.stat().st_mtime_ns for path in code(unpacked)] == [first], "it was compiled once more"
    assert all(folder.stat().st_mtime for folder in in_use), "another version would take them for old ones"


@pytest.mark.parametrize("lost", ["*-here/*.ping-*-none", "unpacked/*/ansible/module_utils/basic.py"])
def test_a_file_that_lost_its_content_with_the_power_is_made_anew(playbook: Path, lost: str) -> None:
    run(playbook, CLUSTERKIT_KEPT_MODULES="")
    (file,) = (playbook.parent / "home" / "modules").glob(lost)
    os.truncate(file, 0)
    run(playbook, CLUSTERKIT_KEPT_MODULES="")
    assert file.stat().st_size


def test_what_is_kept_can_be_removed_also_when_the_command_runs_out_of_it(playbook: Path) -> None:
    (play,) = yaml.safe_load((ANSIBLE / "playbooks" / "destroy.yml").read_text())
    kept = playbook.parent / "cache"
    task = json.loads(json.dumps(play["tasks"][-1]).replace("/var/cache/clusterkit", str(kept)))
    del task["when"]
    ping = {"ansible.builtin.ping": None}
    playbook.write_text(json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": [ping, task]}]))
    run(playbook, CLUSTERKIT_KEPT_MODULES=str(kept))
    assert not kept.exists()


def test_a_module_runs_where_nothing_can_be_kept(playbook: Path) -> None:
    file = playbook.parent / "file"
    file.touch()
    run(playbook, CLUSTERKIT_KEPT_MODULES=str(file / "below"))
