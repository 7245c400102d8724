"""Runs the commands of docs/tutorial.md in one shell, from a fresh clone, and checks the output shown."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.commands import checkout
from tests.support.harness import BIN, ENVIRONMENT, MAKE_TIMEOUT, PORT_BASE, ROOT
from tests.support.lab.labcluster import LAB

pytestmark = pytest.mark.alone
END = "--- end of block ---"
NAME = f"{LAB}-tutorial"
#: The only changes to the page's commands: other clusters and labs may exist on this machine.
ISOLATION = {
    "--cluster lab": f"--cluster {NAME}",
    "clusterkit init\n": f"clusterkit init\nsed -i 's/^port_base:.*/port_base: {PORT_BASE + 1000}/'"
    " deploy/clusters/local/group_vars/all.yml\n",
}


@pytest.mark.long
def test_the_tutorial_leads_from_a_clone_to_an_app_on_three_hosts(tmp_path: Path) -> None:
    _quickstart, steps = (ROOT / "docs/tutorial.md").read_text(encoding="utf-8").split("\n## 1. ")
    blocks = checkout.BLOCKS.findall(steps)
    script = "".join(f"{commands}echo '{END}'\n" for commands, _ in blocks)
    for old, new in ISOLATION.items():
        assert old in script
        script = script.replace(old, new)
    checkout.clone(tmp_path / "kit")
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "uv").symlink_to(BIN / "uv")
    unset = {"PYTHONPATH", "VIRTUAL_ENV", "PYTHONDONTWRITEBYTECODE"}
    environment = {name: value for name, value in ENVIRONMENT.items() if name not in unset} | {
        "PATH": f"{programs}:{ENVIRONMENT['PATH']}",
        "UV_TOOL_DIR": str(tmp_path / "tools"),
        "UV_TOOL_BIN_DIR": str(programs),
        "LAB": NAME,
    }
    try:
        done = subprocess.run(
            ["bash", "-exc", script],
            cwd=tmp_path / "kit",
            env=environment,
            stdout=subprocess.PIPE,
            text=True,
            timeout=3 * MAKE_TIMEOUT,
            check=False,
        )
    finally:
        clean_up = "cd shop && { clusterkit cluster destroy --yes; clusterkit lab destroy; }"
        subprocess.run(["bash", "-c", clean_up], cwd=tmp_path, env=environment, check=False)
    sys.stdout.write(done.stdout)
    assert done.returncode == 0
    for (commands, expected), output in zip(blocks, done.stdout.split(END)[:-1], strict=True):
        for line in expected.splitlines():
            assert re.search(rf"(?<!\w){checkout.shown(line)}(?!\w)", output), f"no {line!r} after {commands}"
