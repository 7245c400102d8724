"""Hosts for unit tests: the real state agent runs on this machine, without SSH, with a folder as its root."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from clusterkit.ops.inventory.model import Cluster
from clusterkit.ops.state.sharing import host_ssh

#: Python code that gives a test's subprocess the hosts of the `state_hosts` fixture.
PREAMBLE = f"""
import os, pathlib, sys
sys.path.append({str(Path(__file__).parent)!r})
import statehosts
statehosts.host_ssh.commands = statehosts.StateHosts(pathlib.Path(os.environ["TEST_STATE_HOSTS"])).commands
"""
#: Goes to the host's root, by which `down` finds the session. Fails as SSH does if the host is down.
_LOGIN = """import os, sys
os.makedirs(sys.argv[1], exist_ok=True)
os.chdir(sys.argv[1])
if os.path.exists(sys.argv[1] + ".down"):
    print("No route to host", file=sys.stderr)
    sys.exit(255)
"""


@dataclass(frozen=True)
class StateHosts:
    """The hosts whose file systems are in ``folder``."""

    folder: Path

    def commands(self, cluster: Cluster, hosts: Sequence[str]) -> dict[str, list[str]]:
        python = [sys.executable, "-I", "-S", "-c", _LOGIN + host_ssh.BOOTSTRAP]
        return {host: [*python, str(self.folder / host)] for host in hosts}

    def state(self, host: str) -> Path:
        """Return the folder with the state of the cluster `test` on ``host``."""
        return self.folder / host / "var/lib/clusterkit-state/test"

    @contextlib.contextmanager
    def down(self, *hosts: str) -> Iterator[None]:
        """End the sessions of ``hosts``, and refuse new ones during the block."""
        import psutil  # noqa: PLC0415 - needs /proc, which a subprocess with `PREAMBLE` may lack

        self.folder.mkdir(exist_ok=True)
        roots = {str(self.folder / host) for host in hosts}
        for root in roots:
            Path(f"{root}.down").touch()
        for process in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.Error):
                if process.cwd() in roots:
                    process.kill()
        try:
            yield
        finally:
            for root in roots:
                Path(f"{root}.down").unlink()
