"""Build the commands that start Python as root on a host, from the inventory's Ansible settings.

Only Ansible can evaluate those settings, which may be templates. It takes a second to start, so the result is
cached until a setting changes.
"""

import contextlib
import hashlib
import json
import os
import re
import shlex
import subprocess
import tempfile
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Sequence

from clusterkit.ops.common import resources
from clusterkit.ops.inventory import host_source
from clusterkit.ops.inventory.model import GROUPS, Cluster
from clusterkit.ops.inventory.model.settings import HostSource
from clusterkit.runtime import __version__

#: Reads a program from the first line of its input. The argument is the root of the host's file system.
BOOTSTRAP: Final = "import json,sys;exec(json.loads(sys.stdin.buffer.readline()))"
_CACHE: Final = "ssh.json"
_ARGUMENTS: Final = ("ssh_args", "ssh_common_args", "ssh_extra_args")
_FLAGS: Final = frozendict({"port": "-p", "user": "-l", "private_key_file": "-i"})
#: SSH takes the first value of an option. A shared connection would hang after the host has lost power.
_FIRST: Final = ("ControlPath=none", "BatchMode=yes", "Compression=no")
#: A busy host gets almost the 30 s that Ansible gives it, but SSH reports why before `host_link.TIMEOUT`.
_LAST: Final = ("StrictHostKeyChecking=yes", "ConnectTimeout=25", "ServerAliveInterval=15")


def commands(cluster: Cluster, hosts: Sequence[str]) -> dict[str, list[str]]:
    """Return host -> the command line (normally `ssh`) that runs a Python program from stdin as root.

    Raises:
        InventoryError: Ansible cannot evaluate a host's connection settings.
    """
    path, key = cluster.state_dir / _CACHE, _cache_key(cluster)
    known: dict[str, list[str]] = {}
    with contextlib.suppress(OSError, ValueError, KeyError):
        known = json.loads(path.read_bytes())[key]
    if any(host not in known for host in hosts):
        with tempfile.TemporaryDirectory() as home:
            source = HostSource(inventory=str(cluster.hosts_file), **dict.fromkeys(GROUPS, ",".join(hosts)))
            found = host_source.read(
                cluster.hosts_file, source, own=resources.ansible_environment(Path(home))
            )
        known |= {host: _command(host, variables) for host, variables in found.hosts.items()}
        if key and cluster.state_dir.exists():
            path.write_text(json.dumps({key: known}), encoding="utf-8")
    return {host: known[host] for host in hosts}


def logins(cluster: Cluster, hosts: Sequence[str]) -> dict[str, list[str]]:
    """Return `commands` without the remote command, for those ``hosts`` that Ansible reaches over SSH."""
    return {host: command[:-1] for host, command in commands(cluster, hosts).items() if command[-3] == "--"}


def proxied(cluster: Cluster, hosts: Sequence[str]) -> set[str]:
    """Return the ``hosts`` that have a ProxyJump or ProxyCommand, in the inventory or in ~/.ssh/config."""
    return {host for host, login in logins(cluster, hosts).items() if is_proxied(login)}


def is_proxied(login: Sequence[str]) -> bool:
    """Return whether one of `logins` uses a ProxyJump or ProxyCommand."""
    ssh, *arguments = login
    settings = subprocess.run([ssh, "-G", *arguments], capture_output=True, check=False).stdout
    return bool(re.search(rb"\nproxy(jump|command) ", settings))


def _cache_key(cluster: Cluster) -> str:
    """Return the cache key of the hosts' SSH settings: a digest of everything that they depend on.

    Return "" if they cannot be cached, because they use an Ansible lookup or Vault.
    """
    files = [
        cluster.hosts_file,
        *sorted(cluster.directory.glob("*_vars/**/*")),
    ]
    texts = {str(path): path.read_text(errors="replace") for path in files if path.is_file()}
    relevant = {path: text for path, text in texts.items() if "ansible_" in text.lower()}
    if any(re.search(r"\b(lookup|query|q)\s*\(|\$ANSIBLE_VAULT", text) for text in relevant.values()):
        return ""
    variables = sorted(item for item in os.environ.items() if item[0].startswith("ANSIBLE_"))
    return hashlib.sha256(json.dumps([__version__, relevant, variables]).encode()).hexdigest()


def _command(host: str, variables: dict[str, Any]) -> list[str]:
    settings = {name.removeprefix("ansible_"): value for name, value in variables.items()}
    python = settings.get("python_interpreter", "auto")
    run = f"{'python3' if python.startswith('auto') else python} -I -S -c {shlex.quote(BOOTSTRAP)} /"
    shell = ["/bin/sh", "-c", f'test "$(id -u)" = 0 && exec {run}; exec sudo -n {run}']
    if settings.get("connection", "").rpartition(".")[2] == "local":
        return shell
    return [
        settings.get("ssh_executable", "ssh"),
        *(f"-o{option}" for option in _FIRST),
        *(word for name, flag in _FLAGS.items() if name in settings for word in (flag, settings[name])),
        *(word for name in _ARGUMENTS for word in shlex.split(settings.get(name, "")) if word != "-C"),
        *(f"-o{option}" for option in _LAST),
        *("-T", "--", settings.get("host", host), shlex.join(shell)),
    ]
