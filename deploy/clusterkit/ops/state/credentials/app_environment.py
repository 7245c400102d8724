"""Resolve the app's variables and secrets, the secrets of alert receivers, and Flower's certificate.

Secrets are read from their sources at each deployment and are never stored on the control machine.
"""

import os
import stat
import subprocess
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, NamedTuple
lazy from collections.abc import Iterable, Mapping

import yaml

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.inventory import env_files, yaml_source
from clusterkit.ops.inventory.app_variables import AppSecret, SecretSource, variable_value
from clusterkit.ops.state.credentials import flower_certificate, keystore
from clusterkit.ops.state.credentials.vault import ENCRYPTED, VAULT_VARIABLE, from_environment
from clusterkit.runtime.release.environment import file_value, packed, text_of
lazy from clusterkit.ops.inventory.model import Cluster, Settings, WorkerNode

#: The service that has only the cluster-wide variables. A release's import check uses them too.
COMMON: Final = "scheduler"
#: Maximum length of a service's packed variables. Linux allows 131,072 bytes per variable, including its
#: name (MAX_ARG_STRLEN, execve(2)).
_MAX_LENGTH: Final = 131_000
_READABLE_BY_OTHERS: Final = 0o077


@dataclass(frozen=True)
class AppEnvironment:
    """The app's environment variables by service: `scheduler`, and `worker-NAME` for each worker node."""

    services: Mapping[str, Mapping[str, str]] = field(repr=False)
    alerts: Mapping[str, str] = field(repr=False, default_factory=dict)
    """Values of the secrets under `alerts` in the inventory, by key. The app's services do not get them."""
    certificate: flower_certificate.OwnCertificate | None = None
    files: Mapping[str, str] = field(repr=False, default_factory=dict)
    """The variables of the inventory's `env_file`."""
    secrets: Mapping[str, str] = field(repr=False, default_factory=dict)
    """The values of the app's secrets, by `Origin.key`."""

    def with_variables_of(self, cluster: Cluster) -> AppEnvironment:
        """Return a copy with the plain variables of ``cluster``, which must declare the same secrets."""
        services = {
            service: {
                **self.files,
                **{name: self.secrets[of.key] if isinstance(of, Origin) else of for name, of in own.items()},
            }
            for service, own in declared(cluster).items()
        }
        return replace(self, services=services)

    def of(self, service: str) -> Mapping[str, str]:
        """Return the variables of ``service``. Only worker nodes have variables of their own."""
        return self.services[service if service.startswith("worker-") else COMMON]

    def to_ansible(self) -> dict[str, str]:
        """Return service name -> its environment variables as Base64-encoded JSON, for the Ansible roles."""
        return {service: packed(variables) for service, variables in self.services.items()}


class Origin(NamedTuple):
    """The source of a secret's value, and the inventory key that declares it."""

    source: SecretSource
    key: str


def declared(cluster: Cluster) -> dict[str, dict[str, str | Origin]]:
    """Return each service's variables by name. A secret appears as its `Origin`, not as its value."""
    common = _declared_in(cluster, "")
    nodes = enumerate(cluster.worker_nodes)
    return {COMMON: common} | {
        f"worker-{node.name}": common | _declared_in(node, f"worker_nodes[{index}].") for index, node in nodes
    }


def _declared_in(settings: Settings | WorkerNode, path: str) -> dict[str, str | Origin]:
    secrets = {name: Origin(source, f"{path}secrets.{name}") for name, source in settings.secrets.items()}
    return {**settings.environment, **secrets}


def secret_names(cluster: Cluster, variables: Mapping[str, str]) -> list[str]:
    """Return the names of a service's ``variables`` whose values must be redacted from output.

    An `env_file` mixes secrets with values such as `1`, whose redaction would make a traceback unreadable.
    """
    places: list[Settings | WorkerNode] = [cluster, *cluster.worker_nodes]
    secrets = {name for place in places for name in place.secrets}
    return [
        name
        for name, value in variables.items()
        if name in secrets or (cluster.env_file and env_files.looks_secret(name, value))
    ]


def secret_values(cluster: Cluster, services: Iterable[Mapping[str, str]]) -> dict[str, str]:
    """Return the value of each secret among the variables of ``services`` -> its name, for the masker."""
    return {
        text_of(variables[name]): name for variables in services for name in secret_names(cluster, variables)
    }


def load(cluster: Cluster) -> AppEnvironment:
    """Return the app's variables and secrets. A command that fetches a secret may prompt for input.

    Raises:
        PreflightError: secrets cannot be read; each is listed with its inventory location and a fix.
    """
    reader = _Reader(cluster)
    from_files = reader.env_file()
    secrets = {
        origin.key: reader.value(name, origin)
        for variables in declared(cluster).values()
        for name, origin in variables.items()
        if isinstance(origin, Origin)
    }
    resolved = AppEnvironment(
        {},
        {
            # In a file, `receivers.oncall.routing_key` is called `oncall_routing_key`.
            key: reader.value(
                key.removeprefix("receivers.").replace(".", "_"), Origin(source, f"alerts.{key}")
            )
            for key, source in cluster.alerts.secrets.items()
        },
        reader.certificate(),
        from_files,
        secrets,
    ).with_variables_of(cluster)
    for service, variables in resolved.services.items():
        if (length := len(packed(variables))) > _MAX_LENGTH:
            _, largest = max((len(packed({name: value})), name) for name, value in variables.items())
            reader.problems.append(
                f"the variables of {service} take {length:,} bytes in Base64, but {_MAX_LENGTH:,} is the"
                f" limit on Linux: let the app read the largest, {largest}, from another place"
            )
    if reader.problems:
        raise PreflightError(
            "nothing was changed; some variables or secrets cannot be used:",
            reader.problems,
            next_step="fix these problems and run the command again",
        )
    return resolved


def certificate(cluster: Cluster) -> flower_certificate.OwnCertificate | None:
    """Read only the inventory's `flower_certificate`. Raise `PreflightError` as `load` does."""
    reader = _Reader(cluster)
    own = reader.certificate()
    if reader.problems:
        raise PreflightError(
            "nothing was changed:", reader.problems, next_step="fix it and run the command again"
        )
    return own


def top_level(cluster: Cluster, keys: Iterable[str]) -> tuple[dict[str, str], list[str]]:
    """Return the values of the inventory's ``keys``, which may be secrets, and why some cannot be read."""
    reader, written = _Reader(cluster), {key: getattr(cluster, key) for key in keys}
    declarations = {
        key: value if isinstance(value, str) else Origin(value, key) for key, value in written.items()
    }
    return {key: reader.value(key, declaration) for key, declaration in declarations.items()}, reader.problems


class _Reader:
    def __init__(self, cluster: Cluster) -> None:
        self.problems: list[str] = []
        self._cluster = cluster
        self._files: dict[Path, dict[str, Any]] = {}
        self._secrets: dict[str, str] = {}

    def env_file(self) -> dict[str, str]:
        """Return the variables from the files in `env_file`."""
        variables: dict[str, str] = {}
        for file in self._cluster.env_file:
            try:
                variables |= env_files.read(self._cluster.root / Path(file).expanduser(), variables)
            except ValueError as error:
                self.problems.append(f"{self._cluster.secret_places['env_file']}: env_file: {error}")
        return {name: value for name, value in variables.items() if env_files.is_passed(name)}

    def certificate(self) -> flower_certificate.OwnCertificate | None:
        """Return the team's own certificate for Flower, if the inventory has one."""
        cluster, key = self._cluster, flower_certificate.KEY
        if cluster.flower_certificate and (pem := self.value(key, Origin(cluster.flower_certificate, key))):
            try:
                return flower_certificate.parse(pem, cluster.hosts)
            except ValueError as error:
                self.problems.append(f"{cluster.secret_places[key]}: {key}: {error}")
        return None

    def value(self, name: str, declaration: str | Origin) -> str:
        """Return the value of a variable. Each secret is read once, even if several services use it."""
        if isinstance(declaration, str):
            return declaration
        source, key = declaration
        if key not in self._secrets:
            self._secrets[key] = ""
            try:
                self._secrets[key] = self._secret(name, source)
            except ValueError as error:
                self.problems.append(f"{self._cluster.secret_places[key]}: {key}: {error}")
        return self._secrets[key]

    def _secret(self, name: str, source: SecretSource) -> str:
        as_file = isinstance(source, AppSecret) and source.as_file
        if source.variable:
            value = os.environ.get(source.variable, "")
            missing = f"the environment variable {source.variable} is unset or empty: export it"
        elif source.command:
            value = _command_output(source.command, self._cluster.root)
            value = value if as_file else value.removesuffix("\n")
            missing = f"`{source.command}` prints nothing"
        else:
            path = self._cluster.directory / Path(source.file or "").expanduser()
            value = self._in_file(path, name)
            missing = f"{path} has no value for {name}: add it there"
        if not value:
            raise ValueError(missing)
        return file_value(value.encode(errors="surrogateescape")) if as_file else variable_value(value)

    def _in_file(self, path: Path, name: str) -> str:
        if path not in self._files:
            self._files[path] = _read_secrets_file(path, self._cluster)
        value = self._files[path].get(name, "")
        if isinstance(value, str):
            return value
        raise ValueError(f"the value of {name} in {path} is not a string: put it in quotes")


def _command_output(command: str, directory: Path) -> str:
    # stdin and stderr stay on the terminal, so that the command can prompt for a passphrase.
    done = subprocess.run(["/bin/sh", "-c", command], cwd=directory, stdout=subprocess.PIPE, check=False)
    if done.returncode:
        raise ValueError(f"`{command}` failed with exit code {done.returncode}: run it by hand to see why")
    return done.stdout.decode(errors="surrogateescape")


def _read_secrets_file(path: Path, cluster: Cluster) -> dict[str, Any]:
    """Parse a YAML file of secrets, decrypting it if needed. Errors never quote its content."""
    try:
        stored, mode = path.read_bytes(), stat.S_IMODE(path.stat().st_mode)
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from None
    if stored.startswith(ENCRYPTED):
        saved = keystore.saved_password(cluster)
        vault = saved if saved and saved.opens(stored) else from_environment()
        if vault is None:
            raise ValueError(f"{path} is encrypted: export {VAULT_VARIABLE}=<the file with its password>")
        stored = vault.decrypt(stored, path)
    elif mode & _READABLE_BY_OTHERS:
        raise ValueError(f"other users on this machine can read {path}: chmod 600 {path}")
    try:
        if problem := yaml_source.past_limit(path, stored):
            raise ValueError(f"{path}:{problem.position.line}: {problem.message}")
        content = yaml.safe_load(stored)
    except yaml.YAMLError, UnicodeDecodeError:
        content = None
    if isinstance(content, dict):
        return content
    raise ValueError(f"{path} is not a YAML mapping: write one `NAME: value` per line")
