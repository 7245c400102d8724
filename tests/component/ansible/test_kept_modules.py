"""Tests for the `kept_modules` callback, which caches module packages and their bytecode between runs."""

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
    """Run the playbook and return its output."""
    environment = {
        **os.environ,
        "ANSIBLE_CONFIG": str(ANSIBLE / "ansible.cfg"),
        "ANSIBLE_HOME": str(playbook.parent / "home"),
        "ANSIBLE_CALLBACK_PLUGINS": str(ANSIBLE / "plugins" / "callback"),
        **variables,
    }
    command = [Path(sys.executable), ANSIBLE / "bin" / "ansible-playbook", playbook]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert "failed=0" in done.stdout
    return done.stdout + done.stderr


def code(folder: Path) -> list[Path]:
    """Return the cached bytecode files of `module_utils.basic`, which every module imports."""
    return [*folder.glob("*/ansible/module_utils/__pycache__/basic.*.pyc")]


@pytest.mark.parametrize("hosts", ["", "cache"], ids=["here", "on hosts"])
def test_reuses_package_and_bytecode_in_the_next_run(playbook: Path, hosts: str) -> None:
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
    assert package.stat().st_mtime_ns == written, "the package was rebuilt"
    assert [path.stat().st_mtime_ns for path in code(unpacked)] == [first], "it was compiled once more"
    assert all(folder.stat().st_mtime for folder in in_use), "another version would take them for old ones"


@pytest.mark.parametrize("lost", ["*-here/*.ping-*-none", "unpacked/*/ansible/module_utils/basic.py"])
def test_recreates_file_truncated_by_a_power_failure(playbook: Path, lost: str) -> None:
    run(playbook, CLUSTERKIT_KEPT_MODULES="")
    (file,) = (playbook.parent / "home" / "modules").glob(lost)
    os.truncate(file, 0)
    run(playbook, CLUSTERKIT_KEPT_MODULES="")
    assert file.stat().st_size


def test_destroy_removes_the_cache_that_its_own_module_runs_from(playbook: Path) -> None:
    (play,) = yaml.safe_load((ANSIBLE / "playbooks" / "destroy.yml").read_text())
    kept = playbook.parent / "cache"
    task = json.loads(json.dumps(play["tasks"][-1]).replace("/var/cache/clusterkit", str(kept)))
    del task["when"]
    ping = {"ansible.builtin.ping": None}
    playbook.write_text(json.dumps([{"hosts": "localhost", "gather_facts": False, "tasks": [ping, task]}]))
    run(playbook, CLUSTERKIT_KEPT_MODULES=str(kept))
    assert not kept.exists()


def test_module_runs_when_the_cache_cannot_be_created(playbook: Path) -> None:
    file = playbook.parent / "file"
    file.touch()
    run(playbook, CLUSTERKIT_KEPT_MODULES=str(file / "below"))


CHANGED_ANSIBLE = """
from ansible.executor.module_common import _CachedModule
from ansible.plugins.callback import CallbackBase

dump = _CachedModule.dump
_CachedModule.dump = lambda self, path, mode=None: dump(self, path)

class CallbackModule(CallbackBase):
    CALLBACK_TYPE = "aggregate"
"""


def test_warns_and_caches_nothing_if_ansible_has_changed(playbook: Path) -> None:
    (playbook.parent / "callback_plugins").mkdir()
    (playbook.parent / "callback_plugins" / "changed.py").write_text(CHANGED_ANSIBLE)
    assert "so they are not cached" in " ".join(run(playbook).split())
    assert not (playbook.parent / "home" / "modules").exists()
