"""Track which of the app's environment variables changed, and when.

Only HMAC digests are stored, keyed with a cluster secret, so that a short value cannot be brute-forced.
"""

import hmac
import json
from dataclasses import dataclass
from datetime import datetime
lazy from pathlib import Path

from clusterkit.ops.state.credentials import app_environment
from clusterkit.ops.state.credentials.vault import write_private
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.credentials.app_environment import AppEnvironment
lazy from clusterkit.ops.state.credentials.secrets import Secrets

_FILE = "variables.json"
#: Service -> variable name -> (digest of the value, ISO 8601 time at which it was first deployed).
type Digests = dict[str, dict[str, tuple[str, str]]]


@dataclass(frozen=True)
class VariableChanges:
    """Hashes of the app's environment variables: as last deployed (``before``, in ``path``) and ``now``."""

    path: Path
    before: Digests
    now: Digests

    def _services(self) -> list[str]:
        return [name for name in self.now if self.before.get(name, self.now[name]) != self.now[name]]

    def actions(self) -> dict[str, str]:
        """Return variable name -> add, change or remove, sorted by name."""
        changes: dict[str, str] = {}
        for service in self._services():
            before, now = self.before[service], self.now[service]
            changes |= dict.fromkeys(before.keys() - now.keys(), "remove")
            changes |= dict.fromkeys(now.keys() - before.keys(), "add")
            changes |= {name: "change" for name in before.keys() & now if before[name] != now[name]}
        return dict(sorted(changes.items()))

    def remarks(self) -> list[str]:
        """Return one message that names the changed variables and the services to restart, or [] if none."""
        words, services = {"add": "is new", "change": "changed", "remove": "was removed"}, self._services()
        listed = ", ".join(f"{name} {words[action]}" for name, action in self.actions().items())
        return [f"the app's variables: {listed}; restarting: {', '.join(services)}"] if services else []

    def save(self) -> None:
        """Save hashes of the app's environment variables, so that the next deployment can detect changes."""
        write_private(self.path, (json.dumps(self.now, indent=1) + "\n").encode())


def compare(cluster: Cluster, found: AppEnvironment, secrets: Secrets) -> VariableChanges:
    """Return how the app's environment variables, ``found``, differ from those last deployed."""
    before = _read(cluster.state_dir / _FILE)
    times = {
        (name, digest): since for variables in before.values() for name, (digest, since) in variables.items()
    }
    timestamp = datetime.now().astimezone().isoformat(timespec="seconds")

    def entry(name: str, value: str) -> tuple[str, str]:
        digest = _digest(value, secrets)
        return digest, times.get((name, digest), timestamp)

    now = {
        service: {name: entry(name, value) for name, value in variables.items()}
        for service, variables in found.services.items()
    }
    return VariableChanges(cluster.state_dir / _FILE, before, now)


def of_secrets(found: AppEnvironment, secrets: Secrets) -> dict[str, str]:
    """Return a digest of each variable of the app that is not plain, by its key in the inventory."""
    values = {**found.secrets, **{f"env_file.{name}": value for name, value in found.files.items()}}
    return {key: _digest(value, secrets) for key, value in values.items()}


def _digest(value: str, secrets: Secrets) -> str:
    return hmac.new(secrets.erlang_cookie.encode(), value.encode(), "sha256").hexdigest()


@dataclass(frozen=True)
class Secret:
    """A secret declared in the inventory: its source, and the services that receive it."""

    name: str
    source: str
    services: tuple[str, ...]
    since: str
    """When its current value was first deployed, in ISO 8601; empty if it is not deployed yet."""


def secrets_of(cluster: Cluster) -> list[Secret]:
    """Return the secrets declared for ``cluster``, sorted by name, without reading their values."""
    deployed = _read(cluster.state_dir / _FILE)
    users: dict[tuple[str, str], list[str]] = {}
    for service, variables in app_environment.declared(cluster).items():
        for name, declaration in variables.items():
            if isinstance(declaration, app_environment.Origin):
                users.setdefault((name, str(declaration.source)), []).append(service)
    return [
        Secret(name, source, tuple(services), deployed.get(services[0], {}).get(name, ("", ""))[1])
        for (name, source), services in sorted(users.items())
    ]


def _read(path: Path) -> Digests:
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    return {
        service: {name: (digest, since) for name, (digest, since) in variables.items()}
        for service, variables in content.items()
    }
