"""Tests for a handover on two hosts at once, where the new nodes of one host may fail."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.support.fakes import readiness

ANSIBLE = Path(__file__).parents[3] / "ansible"
#: Stands in for the modules `services` and `service_control`, and writes a marker file for each step.
#: With `moved`, no node replaces one of the same name, and h1 has a node that left the inventory.
MODULE = """
import os, runpy
from pathlib import Path

real = Path(os.environ["ANSIBLE_CONFIG"]).parent / "plugins/action/services.py"

class ActionModule(runpy.run_path(str(real))["ActionModule"]):
    def _execute_module(self, module_args, task_vars):
        self._low_level_execute_command("true")  # the host may be unreachable
        options, host, moved = module_args, task_vars["inventory_hostname"], task_vars["moved"]
        step = options.get("state") or ("started" if options.get("keep_serving") else "removed")
        if (step, host) == (task_vars["failing"], "h2"):
            return {"failed": True, "msg": f"not {step}"}
        Path(task_vars["playbook_dir"], f"{step}-{host}").touch()
        return {
            "joining": [{"name": "worker-cpu.b", "replaces": "" if moved else "worker-cpu"}],
            "leaving": ["worker-old"] if moved and host == "h1" else [],
            "started": [],
            "pids": {},
            "log_starts": {"worker-cpu.b": 1},
            "logged": [f"boom on {host}"] if options.get("log_starts") else [],
        }
"""
ENTRY = {"service_set": {"set": "workers"}, "queues": {"cpu": ["cpu"]}}
VARIABLES = {
    "moved": False,
    "cluster_plays": {"worker": "all"},
    "cluster_roles": {"worker": dict.fromkeys(("h1", "h2", "h3", "h4"), ENTRY)},
    "service_backend": "supervisor",
    "service_home": "/nowhere",
}
#: The plays of a rollout that switch the worker nodes and then stop the removed ones.
PLAYS = yaml.safe_load((ANSIBLE / "playbooks/rollout.yml").read_text())[:2]


def recording_task(what: str) -> dict[str, str]:
    """Return a task that writes a marker file, or fails on h2 if `what` is the step that should fail."""
    failing = f"failing == '{what}' and inventory_hostname == 'h2'"
    file = f"{{{{ playbook_dir }}}}/{what}-{{{{ inventory_hostname }}}}"
    return {"ansible.builtin.command": f"{{{{ 'false' if {failing} else 'touch' }}}} {file}"}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A directory with the play, and fake modules that record the calls of the real `worker` role."""
    (tmp_path / "action_plugins").mkdir()
    for name in ("services", "service_control"):
        (tmp_path / "action_plugins" / f"{name}.py").write_text(MODULE)
    (tmp_path / "play.yml").write_text(json.dumps(PLAYS))
    return tmp_path


def run(
    folder: Path, failing: str, *, inventory: str = "h1,h2,", **variables: object
) -> tuple[set[str], str]:
    """Run the play and return the recorded steps and the output."""

    def reply(host: str) -> tuple[str, str]:
        return ("worker-cpu.b", "not ready") if (host, failing) == ("h2", "waited") else ("", "")

    with readiness.answering(reply) as socket:
        return _run(folder, failing, inventory, {**variables, "cluster_handover": socket})


def _run(folder: Path, failing: str, inventory: str, variables: dict[str, object]) -> tuple[set[str], str]:
    done = subprocess.run(
        [
            *(sys.executable, str(ANSIBLE / "bin" / "ansible-playbook")),
            *("--inventory", inventory, "--connection", "local", "--extra-vars", f"failing={failing}"),
            *("--extra-vars", json.dumps(VARIABLES | variables)),
            str(folder / "play.yml"),
        ],
        env={
            **os.environ,
            "ANSIBLE_CONFIG": str(ANSIBLE / "ansible.cfg"),
            "ANSIBLE_CALLBACK_PLUGINS": str(ANSIBLE / "plugins" / "callback"),
            "ANSIBLE_HOME": str(folder / "home"),
            "ANSIBLE_PYTHON_INTERPRETER": sys.executable,
        },
        capture_output=True,
        text=True,
        check=False,
    )
    assert bool(done.returncode) == (failing != "nothing"), done.stdout
    return {path.name for path in folder.glob("*-h?")}, done.stdout


def test_promotes_new_nodes_on_both_hosts(folder: Path) -> None:
    recorded, _ = run(folder, "nothing")
    assert recorded == {"started-h1", "started-h2", "promoted-h1", "promoted-h2"}


def test_start_failure_on_one_host_rolls_back_the_other(folder: Path) -> None:
    recorded, output = run(folder, "started")
    assert recorded == {"started-h1", "discarded-h1"}
    assert "boom" not in output


def test_readiness_failure_rolls_back_both_and_shows_log(folder: Path) -> None:
    recorded, output = run(folder, "waited")
    assert recorded == {"started-h1", "started-h2", "discarded-h1", "discarded-h2"}
    assert "boom on h2" in output
    assert "boom on h1" not in output


def test_promoted_nodes_are_never_rolled_back(folder: Path) -> None:
    recorded, _ = run(folder, "promoted")
    assert recorded == {"started-h1", "started-h2", "promoted-h1"}


@pytest.mark.parametrize(("failing", "removed"), [("nothing", {"removed-h1"}), ("waited", set())])
def test_a_removed_node_is_stopped_only_after_the_new_nodes_of_all_hosts_serve(
    folder: Path, failing: str, removed: set[str]
) -> None:
    recorded, _ = run(folder, failing, moved=True)
    assert {record for record in recorded if record.startswith("removed")} == removed


@pytest.mark.parametrize(
    ("failing", "sizes", "promoted"),
    [
        ("waited", [1, 2, 1], {"h3"}),
        ("unreachable", [1, 2, 1], {"h3"}),
        ("unreachable", [1, 1, 1, 1], {"h3", "h1"}),
        ("unreachable", [2, 1], {"h3", "h1"}),
        ("nothing", [2, 2], {"h1", "h2", "h3", "h4"}),
    ],
)
def test_failed_batch_aborts_rollout(
    folder: Path, failing: str, sizes: list[int], promoted: set[str]
) -> None:
    later = {"hosts": "h3", "gather_facts": False, "tasks": [recording_task("switched")]}
    (folder / "play.yml").write_text(json.dumps([*PLAYS, later]))
    (folder / "ssh").write_text("#!/bin/sh\nexit 255\n")  # as ssh does when it cannot connect
    (folder / "ssh").chmod(0o755)
    ssh = f"ansible_connection=ssh ansible_ssh_executable={folder}/ssh" if failing == "unreachable" else ""
    (folder / "hosts").write_text(f"h1\nh2 {ssh}\nh3\nh4\n")
    recorded, _ = run(
        folder,
        failing,
        inventory=str(folder / "hosts"),
        cluster_plays={"worker": ",".join(["h3", "h1", "h2", "h4"][: sum(sizes)])},
        cluster_rollout_sizes=sizes,
    )
    expected = {f"promoted-{host}" for host in promoted} | (
        {"switched-h3"} if failing == "nothing" else set()
    )
    assert {record for record in recorded if not record.startswith(("started", "discarded"))} == expected
