"""Runs a program that is written for stock Celery, with a producer's export."""

from __future__ import annotations

import functools
import json
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

from clusterkit.ops.config import plain_celery
from clusterkit.ops.inventory.model import Producer
from clusterkit.runtime.contract.cluster_file import ClusterFile
from tests.support.harness import printed_lines


@functools.cache
def _code() -> tempfile.TemporaryDirectory[str]:
    """Write the exports' code once, so that all tests share its bytecode."""
    folder = tempfile.TemporaryDirectory()
    for name, content in plain_celery.code().items():
        Path(folder.name, name).parent.mkdir(parents=True, exist_ok=True)
        Path(folder.name, name).write_bytes(content)
    return folder


def export(
    producer: Producer, file: ClusterFile, folder: Path, environment: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Write an export into ``folder``, and return its variables. The CAs stay where ``file`` has them."""
    code, package = Path(_code().name), folder / "cluster_celery"
    if not package.exists():
        package.mkdir(parents=True)
        (package / "libraries").symlink_to(code / "cluster_celery/libraries")
    for path in (*code.glob("*.py"), *code.glob("*/*.py")):
        (folder / path.relative_to(code)).write_bytes(path.read_bytes())
    texts = plain_celery.texts(producer, file, str(folder), environment)
    for name, text in {**texts, "cluster.json": json.dumps(file.to_json())}.items():
        (folder / name).write_text(text)
    return plain_celery.variables(producer, file, str(folder), environment)


def run(program: str, folder: Path, *, variables: bool = True) -> list[str]:
    """Run ``program`` with the files in ``folder``, and return the lines that it prints."""
    lines = (folder / "celery.env").read_text().splitlines()
    environment = dict(line.split("=", 1) for line in lines) if variables else {"PYTHONPATH": str(folder)}
    return printed_lines([sys.executable, "-P", "-c", program], environment)
