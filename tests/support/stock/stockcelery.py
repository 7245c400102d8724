"""Runs a program with stock Celery, in a process that cannot import clusterkit."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.harness import printed_lines

_WITHOUT_CLUSTERKIT = "import sys; sys.modules['clusterkit'] = None\n"


def run(program: str, export: Path, *, variables: bool = True) -> list[str]:
    """Run ``program`` with the files in the folder ``export``, and return the lines that it prints."""
    lines = (export / "celery.env").read_text().splitlines()
    environment = dict(line.split("=", 1) for line in lines) if variables else {"PYTHONPATH": str(export)}
    return printed_lines([sys.executable, "-P", "-c", _WITHOUT_CLUSTERKIT + program], environment)
