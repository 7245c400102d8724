"""A checkout of its own, in which a test types what a page of the docs says."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

from harness import ENVIRONMENT, MAKE_TIMEOUT, ROOT


def clone(folder: Path) -> None:
    """Clone what is committed here, without anything that was made here."""
    subprocess.run(["git", "clone", "--quiet", str(ROOT), str(folder)], check=True)


def set_port_base(folder: Path, port_base: int) -> None:
    """Give the checkout's cluster `local` other ports than that of this one."""
    settings = folder / "deploy/clusters/local/group_vars/all.yml"
    text, found = re.subn(
        r"^port_base: \d+$", f"port_base: {port_base}", settings.read_text(), flags=re.MULTILINE
    )
    assert found == 1
    settings.write_text(text)


def run(folder: Path, line: str) -> subprocess.CompletedProcess[str]:
    """Run a line as a person would type it."""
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
    """Run a line that has to end well; return what it printed."""
    done = run(folder, line)
    assert done.returncode == 0, f"{line}\n{done.stdout}\n{done.stderr}"
    return done.stdout
