"""Build the commands that start Python as root on a host, from the inventory's Ansible settings.

Only Ansible can evaluate those settings, which may be templates. It takes a second to start, so the result is
cached until a setting changes.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import InventoryError
from clusterkit.ops.inventory.loader import HOSTS_FILE
from clusterkit.runtime import __version__

if TYPE_CHECKING:
    from collections.abc import Sequence

    from clusterkit.ops.inventory.model import Cluster

#: Reads a program from the first line of its input. The argument is the root of the host's file system.
BOOTSTRAP: Final = "import json,sys;exec(json.loads(sys.stdin.buffer.readline()))"
_CACHE: Final = "ssh.json"
_ARGUMENTS: Final = ("ssh_args", "ssh_common_args", "ssh_extra_args")
_FLAGS: Final = {"port": "-p", "remote_user": "-l", "private_key_file": "-i"}
#: Options of Ansible's ssh plugin -> their variables, in rising precedence.
_SETTINGS: Final = {
    "host": ("ansible_host", "ansible_ssh_host"),
    "port": ("ansible_port", "ansible_ssh_port"),
    "remote_user": ("ansible_user", "ansible_ssh_user"),
    "private_key_file": ("ansible_private_key_file", "ansible_ssh_private_key_file"),
    **{name: (f"ansible_{name}",) for name in ("ssh_executable", *_ARGUMENTS)},
}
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
    if missing := [host for host in hosts if host not in known]:
        known |= {host: _command(*settings) for host, *settings in _query(cluster, missing)}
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
    files = [cluster.directory / HOSTS_FILE, *sorted(cluster.directory.glob("*_vars/**/*"))]
    texts = {str(path): path.read_text(errors="replace") for path in files if path.is_file()}
    relevant = {path: text for path, text in texts.items() if "ansible_" in text.lower()}
    if any(re.search(r"\b(lookup|query|q)\s*\(|\$ANSIBLE_VAULT", text) for text in relevant.values()):
        return ""
    variables = sorted(item for item in os.environ.items() if item[0].startswith("ANSIBLE_"))
    return hashlib.sha256(json.dumps([__version__, relevant, variables]).encode()).hexdigest()


def _template() -> str:
    """Return the Jinja template with which Ansible prints a host's name and connection settings."""
    values = []
    for option, variables in _SETTINGS.items():
        # This lookup also reads the variables, but does not evaluate their templates (ansible-core 2.19).
        value = f"query('config', '{option}', plugin_type='connection', plugin_name='ssh')[0]"
        for name in variables:
            value = f"({name} if '{name}' in hostvars[inventory_hostname].keys() | list else {value})"
        values.append(value)
    host = "ansible_connection | default('ssh'), ansible_python_interpreter | default('auto')"
    return f"settings:{{{{ [inventory_hostname, {host}, [{', '.join(values)}]] | to_json | b64encode }}}}"


def _query(cluster: Cluster, hosts: Sequence[str]) -> list[Any]:
    task = ["--module-name", "ansible.builtin.debug", "--args", json.dumps({"msg": _template()})]
    adhoc = f"import {resources.__name__} as kit; kit.prepare_for_ansible()"
    adhoc += "; from ansible.cli.adhoc import main; main()"
    with tempfile.TemporaryDirectory() as home:
        done = subprocess.run(
            [
                sys.executable,
                "-P",
                "-c",
                adhoc,
                "-i",
                cluster.directory,
                *task,
                ",".join(hosts),
            ],
            env={**os.environ, **resources.ansible_environment(Path(home))},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
    decoded = [
        json.loads(base64.b64decode(encoded)) for encoded in re.findall(r"settings:([\w+/=]+)", done.stdout)
    ]
    if {item[0] for item in decoded} != set(hosts):
        raise InventoryError(
            f"Ansible cannot evaluate the SSH settings of {', '.join(hosts)} in {cluster.directory}:",
            [line for line in (done.stderr + done.stdout).splitlines() if line and "settings:" not in line],
            next_step="correct the inventory's ansible_* variables",
        )
    return decoded


def _command(connection: str, python: str, values: list[Any]) -> list[str]:
    run = f"{'python3' if python.startswith('auto') else python} -I -S -c {shlex.quote(BOOTSTRAP)} /"
    shell = ["/bin/sh", "-c", f'test "$(id -u)" = 0 && exec {run}; exec sudo -n {run}']
    if connection.rpartition(".")[2] == "local":
        return shell
    settings = dict(zip(_SETTINGS, values, strict=True))
    return [
        settings["ssh_executable"],
        *(f"-o{option}" for option in _FIRST),
        *(word for name, flag in _FLAGS.items() if settings[name] for word in (flag, str(settings[name]))),
        *(word for name in _ARGUMENTS for word in shlex.split(settings[name] or "") if word != "-C"),
        *(f"-o{option}" for option in _LAST),
        *("-T", "--", settings["host"], shlex.join(shell)),
    ]
