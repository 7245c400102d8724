"""Finds a cluster's processes and the owners of listening ports, using only /proc.

Every process of a cluster has ``CLUSTERKIT_HOME`` set to the cluster's installation directory. This module
must run on Python 3.9, so that the preflight check can report that a host's Python is too old.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

MARKER = "CLUSTERKIT_HOME"

# State "listening" in /proc/net/tcp (include/net/tcp_states.h, TCP_LISTEN).
_LISTEN = "0A"


@dataclass(frozen=True)
class Process:
    """A running process: its PID, its parent's PID and its command line."""

    pid: int
    parent: int
    command: str


@dataclass(frozen=True)
class Listener:
    """A listening TCP socket: numeric address, port and the inode by which its owner is found."""

    address: str
    port: int
    inode: int


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError:
        return b""


def environment(pid: int) -> dict[str, str]:
    """Return the environment that `pid` started with, or {} if it has exited or belongs to another user."""
    pairs = (item.partition(b"=") for item in _read(f"/proc/{pid}/environ").split(b"\0"))
    return {os.fsdecode(name): os.fsdecode(value) for name, sign, value in pairs if sign}


def home_of(pid: int) -> str | None:
    """Return the installation directory of the cluster that the process `pid` belongs to, or None."""
    home = environment(pid).get(MARKER)
    return os.path.realpath(home) if home else None


def belongs_to(pid: int, home: str) -> bool:
    """Return whether the process `pid` belongs to the cluster installed in `home` (an absolute path).

    A process belongs if its CLUSTERKIT_HOME variable equals `home`. If setproctitle has erased the process's
    environment, the process belongs if its working directory is inside `home`.
    """
    variables = environment(pid)
    if variables:
        return MARKER in variables and os.path.realpath(variables[MARKER]) == home
    try:
        directory = Path(f"/proc/{pid}/cwd").readlink()
    except OSError:
        return False
    return Path(home) in {directory, *directory.parents}


def describe(pid: int) -> Process | None:
    """Return a Process object for `pid`, or None if the process has exited or is a zombie."""
    status = _read(f"/proc/{pid}/stat").decode(errors="replace")
    if not status:
        return None
    name = status[status.find("(") + 1 : status.rfind(")")]
    # proc(5): after the name in brackets come the state and the parent's id.
    state, parent = status[status.rfind(")") + 2 :].split()[:2]
    if state in "ZX":
        return None
    words = _read(f"/proc/{pid}/cmdline").replace(b"\0", b" ").decode(errors="replace").split()
    return Process(pid=pid, parent=int(parent), command=" ".join(words) or f"[{name}]")


def all_pids() -> list[int]:
    """Return the IDs of all visible processes."""
    return sorted(int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit())


def cluster_processes(home: str) -> list[Process]:
    """Return the processes of the cluster installed in `home`, except this process and its ancestors."""
    home = os.path.realpath(home)
    excluded = set(ancestors(os.getpid()))
    described = (describe(pid) for pid in all_pids() if pid not in excluded and belongs_to(pid, home))
    return [process for process in described if process]


def ancestors(pid: int) -> Iterator[int]:
    """Yield `pid`, its parent, and so on up to the first process."""
    while pid > 0:
        yield pid
        process = describe(pid)
        pid = process.parent if process else 0


def _address(hexadecimal: str) -> str:
    """Decode an address from /proc/net/tcp or tcp6, which is stored as 32-bit words in host byte order."""
    words = [int(hexadecimal[i : i + 8], 16) for i in range(0, len(hexadecimal), 8)]
    packed = struct.pack(f"={len(words)}I", *words)
    return socket.inet_ntop(socket.AF_INET if len(words) == 1 else socket.AF_INET6, packed)


def listeners() -> list[Listener]:
    """Return every listening TCP socket in the current network namespace."""
    found = []
    for table in ("tcp", "tcp6"):
        for line in _read(f"/proc/net/{table}").decode().splitlines()[1:]:
            fields = line.split()
            if fields[3] == _LISTEN:
                address, _, port = fields[1].partition(":")
                found.append(Listener(_address(address), int(port, 16), int(fields[9])))
    return found


def overlaps(listener: Listener, address: str) -> bool:
    """Return whether the socket `listener` may prevent another socket from binding the port on `address`.

    The answer is uncertain for a listener on ``::``, because /proc does not show whether it accepts IPv4.
    """
    wildcards = {"0.0.0.0", "::"}  # noqa: S104
    return listener.address == address or listener.address in wildcards or address in wildcards


def socket_owners(inodes: Iterable[int]) -> dict[int, int]:
    """Map socket `inodes` to the IDs of their processes, where permissions allow."""
    wanted = {f"socket:[{inode}]": inode for inode in inodes}
    owners: dict[int, int] = {}
    for pid in all_pids() if wanted else []:
        for target in _open_files(pid):
            if target in wanted:
                # Prefer the oldest owner, because children inherit the socket.
                owners.setdefault(wanted[target], pid)
    return owners


def _open_files(pid: int) -> Iterator[str]:
    try:
        links = list(Path(f"/proc/{pid}/fd").iterdir())
    except OSError:
        return
    for link in links:
        try:
            yield str(link.readlink())
        except OSError:
            continue
