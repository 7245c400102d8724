"""The `rabbitmq` role revives a drained node, but only once the node has booted."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from tests.support.harness import BIN, ENVIRONMENT, ROOT, eventually
from tests.support.servers import sharedbroker

TASKS = ROOT / "ansible/roles/rabbitmq/tasks/revive.yml"


@pytest.mark.long
def test_a_drained_node_is_revived_unless_it_is_booting(tmp_path: Path) -> None:
    """A node keeps the mark until the end of its boot, and a revival before that fails."""

    def evaluate(expression: str) -> str:
        return subprocess.check_output([f"{home}/bin/rabbitmqctl", "--quiet", "eval", expression], text=True)

    def stays_drained() -> bool:
        variables = {"service_home": str(home), "ansible_python_interpreter": f"{BIN}/python"}
        play = {"hosts": "localhost", "gather_facts": False, "vars": variables}
        playbook.write_text(json.dumps([play | {"tasks": [{"import_tasks": str(TASKS)}]}]))
        subprocess.run(
            [BIN / "ansible-playbook", playbook],
            env={name: value for name, value in ENVIRONMENT.items() if not name.startswith("ANSIBLE_")}
            | {"ANSIBLE_HOME": str(tmp_path / "home")},
            stdin=subprocess.DEVNULL,
            check=True,
        )
        return "true" in evaluate("rabbit_maintenance:is_being_drained_local_read(node()).")

    playbook = tmp_path / "revive.yml"
    with sharedbroker.private(tmp_path / "broker") as broker:
        home = broker.model.home
        eventually(lambda: "true" in evaluate("rabbit:is_running()."), what="the node has booted")
        evaluate("rabbit_maintenance:mark_as_being_drained(), rabbit_boot_state:set(core_started).")
        assert stays_drained()
        evaluate("rabbit_boot_state:set(ready).")
        assert not stays_drained()
