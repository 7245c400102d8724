"""What the checks of the module `preflight_host` share. Like that module, it runs on Python 3.9."""

from __future__ import annotations

import subprocess
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ansible.module_utils.clusterkit_processes import Process


MEGABYTE = 1024 * 1024


@dataclass(frozen=True)
class Problem:
    """A failed check: its description, its fix, and the inventory variable involved, if any."""

    what: str
    next: str
    variable: str = ""


@dataclass(frozen=True)
class Host:
    """Facts about the host that several checks share."""

    home: str
    variables_file: str
    stop_command: str
    destroy_command: str
    address_variable: str
    running: bool
    left: tuple[Process, ...]

    def set_variable(self, name: str) -> str:
        """Return advice for an error message, such as "set `name` in <the inventory's variables file>"."""
        return f"set `{name}`" + (f" in {self.variables_file}" if self.variables_file else "")


def run(command: list[str]) -> subprocess.CompletedProcess[bytes]:
    """Run a quick, non-interactive command."""
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False, timeout=30)
