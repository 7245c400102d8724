"""docs/quickstart.md does what it says, line by line, in a fresh checkout."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import checkout
import pytest
from harness import PORT_BASE, ROOT

#: Each block of commands, and what it should print, if that is shown.
BLOCKS = re.compile(r"^```sh\n(.*?)^```\n(?:\n```\n(.*?)^```\n)?", re.MULTILINE | re.DOTALL)
#: What differs from run to run, beside the `...` of the page.
VARIES = re.compile(r"\d+(?=\\ m?s\b)|(?<=127\\\.0\\\.0\\\.1:)\d+")


@pytest.fixture
def folder(tmp_path: Path) -> Iterator[Path]:
    """A clone without anything that was made in this one."""
    folder = tmp_path / "kit"
    checkout.clone(folder)
    checkout.set_port_base(folder, PORT_BASE + 1000)
    yield folder
    checkout.run(folder, "make cluster-destroy YES=yes")


def shown(line: str) -> str:
    """Return the pattern of a line that the page shows."""
    return VARIES.sub(r"\\d+", re.escape(line.rstrip())).replace(re.escape("..."), ".*")


def test_every_command_works_and_prints_what_is_shown(folder: Path) -> None:
    blocks = BLOCKS.findall((ROOT / "docs/quickstart.md").read_text(encoding="utf-8"))
    assert blocks
    for commands, expected in blocks:
        said = ""
        for line in commands.splitlines():
            said += checkout.succeed(folder, line)
        for line in expected.splitlines():
            assert re.search(shown(line), said), f"after {commands}no line {line!r} in:\n{said}"
