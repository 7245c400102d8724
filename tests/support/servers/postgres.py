"""Runs a temporary PostgreSQL server from the Debian package."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.servers.ports import free_ports

#: Debian installs the programs of each version below this directory.
VERSIONS = Path("/usr/lib/postgresql")


class Postgres:
    """A server with one database, on loopback. Without a ``password``, it has no authentication."""

    def __init__(self, data: Path, password: str = "") -> None:
        self._data = data
        (self.port,) = free_ports(1)
        login, options = "postgres", ["--auth=trust"]
        if password:
            (file := data.with_name("password")).write_text(password)
            file.chmod(0o644)  # its folder is private
            login, options = f"postgres:{password}", ["--auth=scram-sha-256", f"--pwfile={file}"]
        self.url = f"postgres://{login}@127.0.0.1:{self.port}/postgres"
        self._run("initdb", *options, "--username=postgres", "--no-sync")

    @property
    def pid(self) -> int:
        """The id of the server's main process."""
        return int((self._data / "postmaster.pid").read_text().split()[0])

    def start(self) -> None:
        """Start the server and wait until it accepts connections."""
        options = f"-p {self.port} -h 127.0.0.1 -k '' -F"
        self._run("pg_ctl", "start", "--wait", f"--log={self._data}/log", f"--options={options}")

    def stop(self) -> None:
        """Stop the server, disconnecting its clients."""
        self._run("pg_ctl", "stop", "--wait", "--mode=fast")

    def _run(self, program: str, *arguments: str) -> None:
        # PostgreSQL refuses to run as root.
        become = ["runuser", "-u", "postgres", "--"] if os.geteuid() == 0 else []
        path = str(max(VERSIONS.glob(f"*/bin/{program}")))
        command = [*become, path, f"--pgdata={self._data}", *arguments]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, cwd="/")


@contextmanager
def postgres(password: str = "") -> Iterator[Postgres]:
    """Run a server for the duration of the block; skip the test (fail in CI) if none is installed."""
    if not VERSIONS.exists():
        reason = "PostgreSQL is not installed: apt-get install postgresql"
        pytest.fail(reason) if os.environ.get("CI") else pytest.skip(reason)
    # The user `postgres` cannot access pytest's temporary directories.
    place = Path(tempfile.mkdtemp(prefix="postgres-"))
    if os.geteuid() == 0:
        shutil.chown(place, "postgres")
    server = Postgres(place / "data", password)
    server.start()
    try:
        yield server
    finally:
        server.stop()
        shutil.rmtree(place)
