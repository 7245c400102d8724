"""The app's environment variables with their values: from the inventory, and secret ones from where it says.

Beside them are the secrets of who gets alerts.

    found = load(cluster)
    found.services["worker-cpu"]["DATABASE_URL"]

Secrets are read anew at each deployment. None is kept on the control machine.
"""

from __future__ import annotations

import os
import stat
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import yaml

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory.app_variables import variable_value
from clusterkit.ops.state.vault import ENCRYPTED, VAULT_VARIABLE, from_environment
from clusterkit.runtime._deploy.environment import packed

if TYPE_CHECKING:
    from collections.abc import Mapping

    from clusterkit.ops.inventory.app_variables import SecretSource
    from clusterkit.ops.inventory.model import Cluster, Settings, WorkerNode

#: The service that has the variables of all, and none besides. A release is tried with them, too.
COMMON: Final = "scheduler"
#: Characters that a service's variables may have together, packed: Linux takes 131,072 bytes for a variable
#: with its name (MAX_ARG_STRLEN, execve(2)).
_LONGEST: Final = 131_000
_READABLE_BY_OTHERS: Final = 0o077


@dataclass(frozen=True)
class AppEnvironment:
    """Variables with their values, by service: `scheduler`, and `worker-NAME` for each worker node."""

    services: Mapping[str, Mapping[str, str]] = field(repr=False)
    alerts: Mapping[str, str] = field(repr=False, default_factory=dict)
    """Values of the secrets in `alerts`, by key. No service of the app has them."""

    def to_ansible(self) -> dict[str, str]:
        """Return each service's variables as the role that runs it hands them on."""
        return {service: packed(variables) for service, variables in self.services.items()}


class Origin(NamedTuple):
    """Where a secret's value comes from, and the key of the inventory that says so."""

    source: SecretSource
    key: str


def given(cluster: Cluster) -> dict[str, dict[str, str | Origin]]:
    """Return who gets what: service -> name of a variable -> its value, or the origin of a secret one."""
    common = _own(cluster, "")
    nodes = enumerate(cluster.worker_nodes)
    return {COMMON: common} | {
        f"worker-{node.name}": common | _own(node, f"worker_nodes[{index}].") for index, node in nodes
    }


def _own(settings: Settings | WorkerNode, path: str) -> dict[str, str | Origin]:
    secrets = {name: Origin(source, f"{path}secrets.{name}") for name, source in settings.secrets.items()}
    return {**settings.environment, **secrets}


def load(cluster: Cluster) -> AppEnvironment:
    """Return the variables of ``cluster``'s app. A command that prints a secret may ask for a passphrase.

    Raises:
        PreflightError: secrets that are not to be had, each with its place in the inventory and what helps.
    """
    reader = _Reader(cluster)
    found = AppEnvironment(
        {
            service: {name: reader.value(name, one) for name, one in variables.items()}
            for service, variables in given(cluster).items()
        },
        {
            key: reader.value(key, Origin(source, f"alerts.{key}"))
            for key, source in cluster.alerts.secrets.items()
        },
    )
    reader.problems += [
        f"the variables of {service} are too long together: put large values into files of the app"
        for service, text in found.to_ansible().items()
        if len(text) > _LONGEST
    ]
    if reader.problems:
        raise PreflightError(
            "nothing was changed; variables and secrets are not complete:",
            reader.problems,
            next_step="mend them and run the command again",
        )
    return found


class _Reader:
    """Reads the variables of one cluster; what is wrong is in `problems`."""

    def __init__(self, cluster: Cluster) -> None:
        self.problems: list[str] = []
        self._cluster = cluster
        self._files: dict[Path, dict[str, Any]] = {}
        self._secrets: dict[str, str] = {}

    def value(self, name: str, written: str | Origin) -> str:
        """Return the value of a variable. A secret is read once, whoever gets it."""
        if isinstance(written, str):
            return written
        source, key = written
        if key not in self._secrets:
            self._secrets[key] = ""
            try:
                self._secrets[key] = variable_value(self._secret(name, source))
            except ValueError as error:
                self.problems.append(f"{self._cluster.secret_places[key]}: {key}: {error}")
        return self._secrets[key]

    def _secret(self, name: str, source: SecretSource) -> str:
        if source.variable:
            value = os.environ.get(source.variable, "")
            missing = f"the variable {source.variable} has no value here: export it"
        elif source.command:
            value = _printed(source.command, self._cluster.root)
            missing = f"`{source.command}` prints nothing"
        else:
            path = self._cluster.directory / Path(source.file or "").expanduser()
            value = self._in_file(path, name)
            missing = f"{path} has no value for it: add it there"
        if not value:
            raise ValueError(missing)
        return value

    def _in_file(self, path: Path, name: str) -> str:
        if path not in self._files:
            self._files[path] = _content(path)
        value = self._files[path].get(name, "")
        if isinstance(value, str):
            return value
        raise ValueError(f"{path} has something else than text for it: put it in quotes")


def _printed(command: str, directory: Path) -> str:
    # Its input and its errors are the terminal's: it may ask for a passphrase.
    done = subprocess.run(["/bin/sh", "-c", command], cwd=directory, stdout=subprocess.PIPE, check=False)
    if done.returncode:
        raise ValueError(f"`{command}` ended with exit code {done.returncode}: run it by hand")
    return done.stdout.decode(errors="surrogateescape").removesuffix("\n")


def _content(path: Path) -> dict[str, Any]:
    """Return what a file of secrets holds. No message quotes any of it."""
    try:
        stored, mode = path.read_bytes(), stat.S_IMODE(path.stat().st_mode)
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from None
    if stored.startswith(ENCRYPTED):
        vault = from_environment()
        if vault is None:
            raise ValueError(f"{path} is encrypted: export {VAULT_VARIABLE}=<the file with its password>")
        stored = vault.decrypt(stored, path)
    elif mode & _READABLE_BY_OTHERS:
        raise ValueError(f"others on this machine can read {path}: chmod 600 {path}")
    try:
        content = yaml.safe_load(stored)
    except (yaml.YAMLError, UnicodeDecodeError):
        content = None
    if isinstance(content, dict):
        return content
    raise ValueError(f"{path} has no `NAME: value` lines in YAML")
