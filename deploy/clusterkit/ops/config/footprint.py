"""Drift detection: a shell command that lists the files a deployment leaves on a host.

Comparing two listings reveals manual changes. The command is fast because it needs no Python on the host.
"""

import re
from shlex import join, quote
from typing import Final
lazy from collections.abc import Iterable, Sequence

from clusterkit.ops.config import host_requirements
from clusterkit.runtime.monitor.broker_phase import LAST_PEERS
lazy from clusterkit.ops.inventory.model import Cluster

#: Paths in the cluster's home that Ansible roles write to.
_MANAGED: Final = (
    *("alertmanager", "bin", "ca.pem", "cluster", "flower", "prometheus", "proxy", "rabbitmq"),
    *("releases", "scheduler", "supervisor", "valkey", "worker"),
)
#: Excluded names: files that the services write themselves, and the many files of a release.
_EXCLUDED: Final = (
    *("data*", "log", "state", "run", "tmp", "appendonlydir*", "*.rdb", "*.aof", "valkey.conf"),
    *("sentinel.conf", "supervisord.pid", "supervisord.sock*", "wheels", "venv", "python-3.*"),
    f"*{LAST_PEERS}*",
)
#: The installed files of the current release, of Flower and of a shipped interpreter. They share one line.
_RELEASE: Final = "releases/current/venv/ releases/current/helpers/venv/ releases/current/python/"
#: Paths outside the cluster's home that clusterkit writes to with systemd.
_OUTSIDE: Final = (
    "/etc/hosts /etc/clusterkit /etc/systemd/system/clusterkit-* /etc/systemd/system/*/clusterkit-*"
    " /etc/needrestart/conf.d/clusterkit.conf"
)
#: Paths that only the app's roles write to. A release changes nothing else.
_OF_THE_APP: Final = re.compile(
    r"(releases|worker|scheduler|flower)[/:]|supervisor/sets/(workers|scheduler|flower)\.conf:"
    r"|(supervisor/checksums/|/etc/clusterkit/|/etc/systemd/system/([^/]+/)?clusterkit-)"
    r"(worker-|scheduler|flower|metrics)"
)
#: Changes whenever a package is installed, upgraded or removed.
_PACKAGES: Final = "/var/lib/dpkg/status"
#: A file's entry in a listing: inode and ctime.
_FILE: Final = re.compile(r"\d+ (\d+\.\d+)")
#: Tolerance in seconds, for clock skew and for recorded times being whole seconds.
_SKEW: Final = 2


def command(cluster: Cluster) -> str:
    """Return a shell command that prints a `path: fingerprint` line per deployed file or directory.

    A file's fingerprint is its inode and ctime. The ctime reflects content, mode and owner, and cannot be
    faked. A directory's fingerprint is only its mode and owner, because services write to some directories.
    """
    skipped = " -o ".join(f"-name {quote(name)}" for name in _EXCLUDED)
    places = f"{join(_MANAGED)} {_OUTSIDE if cluster.on_hosts else ''} {_PACKAGES}"
    output_format = r"-type d -printf '%p: %m %u\n' -o -printf '%p: %i %C@\n'"
    steps = [rf"find {places} \( {skipped} \) -prune -o {output_format}"]
    # Without bytecode, which services may write, and which Python ignores if it is empty.
    files = rf"find {_RELEASE} -name __pycache__ -prune -o ! -type d -printf '%p %s %T@\n'"
    steps.append(f"echo releases/$(readlink releases/current)/venv: $({files} | cksum)")
    if writable := sorted({path for paths in host_requirements.writable(cluster).values() for path in paths}):
        steps.append(f"stat --format='%n: %F' {join(writable)}")
    if cluster.on_hosts and cluster.firewall:
        steps.append(
            f"echo firewall: $(nft --stateless list table inet clusterkit_{cluster.name} | sha256sum)"
        )
    # `concurrency: auto` depends on the number of cores.
    steps.append("echo cores: $(nproc) $(cat /sys/fs/cgroup/cpu.max)")
    # So does `result_memory` on the memory. The shift hides the small differences between kernels.
    steps.append("echo memory: $(($(getconf _PHYS_PAGES) >> 16)) $(cat /sys/fs/cgroup/memory.max)")
    if cluster.on_hosts:  # other limits change when the disk's size passes a power of two
        steps.append("echo disk: $(stat --file-system --format=%b . | awk '{print int(log($1) / log(2))}')")
    return f"(cd {quote(str(cluster.home))}; {'; '.join(steps)}) 2>/dev/null"


def without_the_app(listing: Iterable[str]) -> list[str]:
    """Return the lines of a host's ``listing`` that a release leaves unchanged."""
    return [line for line in listing if not _OF_THE_APP.match(line)]


def manual_changes(
    before: Iterable[str], now: Iterable[str], commands: Sequence[tuple[float, float]]
) -> list[str]:
    """Compare two file listings of a host, and return the changes that clusterkit did not make.

    ``commands`` has the (start, end) Unix times of clusterkit's runs; files changed during a run are ignored.
    Deletions and new directories cannot be dated, so they are attributed to clusterkit if it ran at all.
    """
    old, new = (dict(line.rpartition(": ")[::2] for line in lines) for lines in (before, now))
    found = []
    for path in sorted(path for path in {*old, *new} if old.get(path) != new.get(path)):
        how = "new" if path not in old else "changed" if path in new else "gone"
        if file := _FILE.fullmatch(new.get(path, "")):
            ours = any(start - _SKEW <= float(file[1]) <= end + _SKEW for start, end in commands)
        else:
            ours = bool(commands) and how != "changed"
        if not ours:
            found.append(f"{'packages' if path == _PACKAGES else path} ({how})")
    return found
