"""Runs every command of docs/tutorial.md#quickstart in a fresh clone, and checks the output shown there."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.commands import checkout
from tests.support.harness import PORT_BASE, ROOT

pytestmark = pytest.mark.alone


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """A fresh clone of the repository."""
    folder = tmp_path / "kit"
    checkout.clone(folder)
    checkout.set_port_base(folder, PORT_BASE + 1000)
    yield folder
    checkout.run(folder, "make cluster-destroy YES=yes")


def test_every_command_works_and_prints_what_is_shown(folder: Path) -> None:
    quickstart, _steps = (ROOT / "docs/tutorial.md").read_text(encoding="utf-8").split("\n## 1. ")
    blocks = checkout.BLOCKS.findall(quickstart)
    assert blocks
    for commands, expected in blocks:
        output = ""
        for line in commands.splitlines():
            output += checkout.succeed(folder, line)
        for line in expected.splitlines():
            assert re.search(checkout.shown(line), output), f"after {commands}no line {line!r} in:\n{output}"
