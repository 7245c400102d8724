"""What a deployment leaves on a host, as one shell command that lists it.

Two lists differ when somebody changed something there by hand. It needs no Python on the host, so it costs
next to nothing (``docs/decisions/0064-drift.md``).
"""

from __future__ import annotations

import re
from shlex import join, quote
from typing import TYPE_CHECKING, Final

from clusterkit.ops.config import host_requirements

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from clusterkit.ops.inventory.model import Cluster

#: What roles write to, in the cluster's home.
_OWN: Final = (
    *("alertmanager", "bin", "ca.pem", "cluster", "flower", "logs", "prometheus", "proxy", "rabbitmq"),
    *("releases", "scheduler", "supervisor", "valkey", "worker"),
)
#: Files and folders in them that services write themselves, and the many files of a release.
_OF_SERVICES: Final = (
    *("data*", "log", "state", "run", "tmp", "appendonlydir", "*.rdb", "*.aof", "valkey.conf"),
    *("sentinel.conf", "supervisord.pid", "supervisord.sock*", "wheels", "venv"),
)
#: What the kit writes outside of the home, on hosts that are the cluster's own.
_OUTSIDE: Final = (
    "/etc/hosts /etc/clusterkit /etc/systemd/system/clusterkit-* /etc/systemd/system/*/clusterkit-*"
)
#: Changes with each package that is installed, replaced or removed.
_PACKAGES: Final = "/var/lib/dpkg/status"
#: What is told of a file: its inode, and when it was changed.
_FILE: Final = re.compile(r"\d+ (\d+\.\d+)")
#: Seconds by which a host's clock, and the whole seconds of the record, may differ from this machine's.
_SKEW: Final = 2


def command(cluster: Cluster) -> str:
    """Return the command. A line is a path, a colon, and what changes when the file does.

    That is a file's inode and the time of its last change (ctime), which another mode or owner changes, too,
    and which nobody can set. A directory has its mode and owner alone, for services write to some.
    """
    skipped = " -o ".join(f"-name {quote(name)}" for name in _OF_SERVICES)
    places = f"{join(_OWN)} {_OUTSIDE if cluster.tls else ''} {_PACKAGES}"
    told = r"-type d -printf '%p: %m %u\n' -o -printf '%p: %i %C@\n'"
    steps = [rf"find {places} \( {skipped} \) -prune -o {told}"]
    if writable := sorted({path for paths in host_requirements.writable(cluster).values() for path in paths}):
        steps.append(f"stat --format='%n: %F' {join(writable)}")
    if cluster.tls and cluster.firewall:
        steps.append(
            f"echo firewall: $(nft --stateless list table inet clusterkit_{cluster.name} | sha256sum)"
        )
    # The number of worker processes may follow them.
    steps.append("echo cores: $(nproc) $(cat /sys/fs/cgroup/cpu.max)")
    return f"(cd {quote(str(cluster.home))}; {'; '.join(steps)}) 2>/dev/null"


def by_hand(before: Iterable[str], now: Iterable[str], commands: Sequence[tuple[float, float]]) -> list[str]:
    """Return what differs between two lists of a host, and is not the work of the kit's own ``commands``.

    Those are given by begin and end, in seconds since 1970. What is gone, and a new directory, have no time:
    they count only if no command has changed the host.
    """
    old, new = (dict(line.rpartition(": ")[::2] for line in lines) for lines in (before, now))
    found = []
    for path in sorted(path for path in {*old, *new} if old.get(path) != new.get(path)):
        how = "new" if path not in old else "changed" if path in new else "gone"
        if file := _FILE.fullmatch(new.get(path, "")):
            ours = any(begin - _SKEW <= float(file[1]) <= end + _SKEW for begin, end in commands)
        else:
            ours = bool(commands) and how != "changed"
        if not ours:
            found.append(f"{'packages' if path == _PACKAGES else path} ({how})")
    return found
