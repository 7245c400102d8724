"""Runs a program with stock Celery, in a process that cannot import clusterkit."""

from __future__ import annotations

import sys
from pathlib import Path

from clusterkit.ops.config import plain_celery
from clusterkit.ops.inventory.model import Producer
from clusterkit.runtime.contract.cluster_file import ClusterFile
from tests.support.harness import printed_lines

_WITHOUT_CLUSTERKIT = "import sys; sys.modules['clusterkit'] = None\n"


def export(producer: Producer, file: ClusterFile, folder: Path) -> None:
    for name, text in plain_celery.texts(producer, file, str(folder)).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)


def run(program: str, folder: Path, *, variables: bool = True) -> list[str]:
    """Run ``program`` with the files in ``folder``, and return the lines that it prints."""
    lines = (folder / "celery.env").read_text().splitlines()
    environment = dict(line.split("=", 1) for line in lines) if variables else {"PYTHONPATH": str(folder)}
    return printed_lines([sys.executable, "-P", "-c", _WITHOUT_CLUSTERKIT + program], environment)
