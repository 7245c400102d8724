"""Helpers for running the commands of a documentation page in a temporary clone of the repository."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from tests.support.harness import ENVIRONMENT, MAKE_TIMEOUT, ROOT

#: Matches a block of commands, and the block of expected output if one follows.
BLOCKS = re.compile(r"^```sh\n(.*?)^```\n(?:\n```\n(.*?)^```\n)?", re.MULTILINE | re.DOTALL)
#: Matches durations and ports, which vary between runs. The page marks other variable text with `...`.
VARIES = re.compile(r"\d+(?=\\ m?s\b)|(?<=127\\\.0\\\.0\\\.1:)\d+")


def shown(line: str) -> str:
    """Return a regular expression for a line of expected output."""
    return VARIES.sub(r"\\d+", re.escape(line.rstrip())).replace(re.escape("..."), ".*")


def clone(folder: Path) -> None:
    """Clone the repository into ``folder``; uncommitted and generated files are not copied."""
    subprocess.run(["git", "clone", "--quiet", str(ROOT), str(folder)], check=True)


def set_port_base(folder: Path, port_base: int) -> None:
    """Set `port_base` of the clone's `local` cluster, to avoid port conflicts with this checkout."""
    settings = folder / "deploy/clusters/local/group_vars/all.yml"
    text, found = re.subn(
        r"^port_base: \d+$", f"port_base: {port_base}", settings.read_text(), flags=re.MULTILINE
    )
    assert found == 1
    settings.write_text(text)


def run(folder: Path, line: str) -> subprocess.CompletedProcess[str]:
    """Run a shell command line in ``folder``."""
    return subprocess.run(
        ["bash", "-c", line],
        cwd=folder,
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=MAKE_TIMEOUT,
        check=False,
    )


def succeed(folder: Path, line: str) -> str:
    """Run a shell command line, assert that it exits with 0, and return its standard output."""
    done = run(folder, line)
    assert done.returncode == 0, f"{line}\n{done.stdout}\n{done.stderr}"
    return done.stdout
