"""Simulate a full disk for the broker or the result store, without filling a real filesystem.

Before the drill sends tasks, `isolated` moves the server's data directory to a tmpfs. `full` then fills that
tmpfs, so that writes fail with ENOSPC. After the drill, the data is copied back to the disk.

To define a full-disk fault, declare ``Spec(..., isolates="results", obstacle=disks.obstacle)``. In the
fault's function, use ``with disks.full(context, "results", host):``.
"""

import contextlib
import re
from pathlib import Path
from shlex import quote
from typing import Final, Literal
lazy from collections.abc import Callable, Iterator

from clusterkit.extras.drills.context import FaultContext, is_lab
from clusterkit.extras.drills.host_actions import Hosts, Timer
lazy from clusterkit.ops.inventory.model import Cluster

type Server = Literal["brokers", "results"]

#: Each server's data directory, relative to the cluster's home.
_DIRECTORY: Final[frozendict[Server, str]] = frozendict({"brokers": "rabbitmq/data", "results": "valkey"})
#: The tmpfs's source name. No script resizes, fills or unmounts a filesystem with another name.
_SOURCE: Final = "clusterkit-drill"
#: Free space on the tmpfs, in KiB: four times the largest default `disk_free_limit`. It takes no memory.
_FREE_KIB: Final = 8 * 1024 * 1024
#: Space that a file fills after the tmpfs was shrunk, in KiB. The kernel refuses a size below the current
#: usage, and the server keeps writing between `df` and `mount`.
_BALLAST_KIB: Final = 8 * 1024
#: Moves the data back if the drill was killed. A drill waits at most 5 minutes in each of its phases.
_RESTORE: Final = Timer("disk", 3600)
#: The capability that `mount` needs (linux/capability.h).
_CAP_SYS_ADMIN: Final = 21


def obstacle(cluster: Cluster) -> str:
    """Return the reason why a full-disk test is unsafe on ``cluster``, or an empty string if it is safe."""
    if cluster.service_backend == "supervisor":
        return "" if _may_mount() else "mounts a tmpfs on this machine: run it as root, or on a lab"
    if is_lab(cluster):
        return ""
    return "keeps a server's data in memory while it runs: only on a lab or a local cluster"


def _may_mount() -> bool:
    match = re.search(
        r"^CapEff:\s*(\w+)", Path("/proc/self/status").read_text(encoding="utf-8"), re.MULTILINE
    )
    return bool(match and int(match[1], 16) >> _CAP_SYS_ADMIN & 1)


def hosts_of(cluster: Cluster, server: Server) -> tuple[str, ...]:
    """Return the hosts on which to simulate a full disk: the first broker, or all result store hosts."""
    hosts = cluster.group(server)
    return hosts[:1] if server == "brokers" else hosts


@contextlib.contextmanager
def isolated(cluster: Cluster, server: Server, wait_for_health: Callable[[], object]) -> Iterator[None]:
    """Keep the data of ``server`` (the broker or the result store) on a tmpfs during the `with` block.

    Moving the data restarts the server, one host at a time. ``wait_for_health`` is called after each move.

    Raises:
        DeployError: the data could not be moved. The data stays in place, and the server is started again.
    """
    hosts, scripts = Hosts(cluster), _Scripts(cluster, server)

    @contextlib.contextmanager
    def on(host: str) -> Iterator[None]:
        undo = {host: scripts.unmount()}
        try:
            hosts.run({host: scripts.mount()}, undo, _RESTORE)
            wait_for_health()
            yield
        finally:
            hosts.undo(undo, _RESTORE)
        wait_for_health()

    with contextlib.ExitStack() as stack:
        for host in hosts_of(cluster, server):
            stack.enter_context(on(host))
        yield


def full(context: FaultContext, server: Server, host: str) -> contextlib.AbstractContextManager[None]:
    """Keep the data filesystem of ``server`` (broker or result store) on ``host`` full during the block.

    Raises:
        DeployError: `isolated` has not moved the server's data to a tmpfs on that host. Nothing was filled.
    """
    scripts = _Scripts(context.cluster, server)
    return context.injected(scripts.fill(), host, undo=scripts.free())


class _Scripts:
    """Builds the shell scripts that simulate a full disk for the broker or the result store."""

    def __init__(self, cluster: Cluster, server: Server) -> None:
        services = ["rabbitmq"] if server == "brokers" else ["valkey"]
        if server == "results" and cluster.sentinel:  # its files are in the same directory
            services.append("valkey-sentinel")
        hosts = Hosts(cluster)
        self._stop, self._start = hosts.control("stop", services), hosts.control("start", services)
        self._prelude = f"""\
set -e
data={quote(str(cluster.home / _DIRECTORY[server]))}
isolated() {{ [ "$(findmnt --noheadings --output SOURCE --mountpoint "$data")" = {_SOURCE} ]; }}
used() {{ du --summarize --block-size=1K "$data" 2>/dev/null | cut -f 1; }}"""

    def _while_stopped(self, script: str) -> str:
        return f"(\ntrap {quote(self._start)} EXIT\n{self._stop}\n{script}\n)"

    def mount(self) -> str:
        # The shell stays in the directory on the disk, so "." is the original data after the mount.
        move = f"""\
cd "$data"
mount -t tmpfs -o size=$(($(used) + {_FREE_KIB}))k,nosuid,nodev {_SOURCE} "$data"
cp --archive . "$data" || {{ umount "$data"; exit 1; }}"""
        return f"""\
{self._prelude}
if isolated; then echo "$data is still on the tmpfs of an earlier drill" >&2; exit 1; fi
if [ $((2 * $(used))) -gt "$(awk '/^MemAvailable/ {{ print $2 }}' /proc/meminfo)" ]; then
  echo "$data is larger than half of the available memory" >&2; exit 1
fi
{self._while_stopped(move)}"""

    def unmount(self) -> str:
        # The tmpfs is unmounted only after a complete copy is on the disk.
        move = """\
rm -rf "$data.new" "$data.old"
cp --archive "$data" "$data.new"
rm -f "$data.new/ballast"
umount --lazy "$data"
mv "$data" "$data.old"
mv "$data.new" "$data"
rm -rf "$data.old\""""
        return f"{self._prelude}\nif isolated; then\n{self._while_stopped(move)}\nfi"

    def fill(self) -> str:
        return f"""\
{self._prelude}
isolated || {{ echo "$data is not on the drill's tmpfs, so it is not filled" >&2; exit 1; }}
mount -o remount,size=$(($(df --output=used -k "$data" | tail -n 1) + {_BALLAST_KIB}))k "$data"
if head --bytes={4 * _BALLAST_KIB}K /dev/zero >"$data/ballast"; then
  echo "$data did not fill up" >&2; exit 1
fi"""

    def free(self) -> str:
        return f"""\
{self._prelude}
if isolated; then
  mount -o remount,size=$(($(used) + {_FREE_KIB}))k "$data"
  rm -f "$data/ballast"
fi"""
