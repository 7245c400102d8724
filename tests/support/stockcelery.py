"""Runs a program with stock Celery, in a process that cannot import clusterkit."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from harness import WAIT_TIMEOUT

_WITHOUT_CLUSTERKIT = "import sys; sys.modules['clusterkit'] = None\n"


def run(program: str, export: Path, *, variables: bool = True) -> list[str]:
    """Run ``program`` with the files in the folder ``export``, and return the lines that it prints."""
    lines = (export / "celery.env").read_text().splitlines()
    done = subprocess.run(
        [sys.executable, "-P", "-c", _WITHOUT_CLUSTERKIT + program],
        env=dict(line.split("=", 1) for line in lines) if variables else {"PYTHONPATH": str(export)},
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.splitlines()
