"""The long-lived helper processes import little, to save memory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

WATCHDOG = Path(__file__).parents[3] / "deploy" / "clusterkit" / "runtime" / "util" / "watchdog.py"


def test_the_watchdog_imports_neither_typing_nor_subprocess() -> None:
    program = "import sys; exec(open(sys.argv[1]).read(), {'__name__': 'helper'}); print(*sys.modules)"
    output = subprocess.check_output([sys.executable, "-I", "-S", "-c", program, WATCHDOG], text=True)
    assert {"socket", "subprocess", "typing"} & set(output.split()) == {"socket"}


def test_flower_starts_without_celerys_other_commands() -> None:
    program = "import runpy, sys; runpy.run_path(sys.argv[1]); print(*sys.modules)"
    launcher = Path(__file__).parents[3] / "ansible/roles/flower/files/launcher.py"
    output = subprocess.check_output([sys.executable, "-c", program, launcher], text=True)
    assert {"flower.command", "prompt_toolkit"} & set(output.split()) == {"flower.command"}
