"""Which of the app's environment variables changed, and when.

Remembered are digests, with a password of the cluster as their key: nobody finds out a short secret from one.
"""

from __future__ import annotations

import hmac
import json
from dataclasses import asdict, dataclass
from datetime import datetime
from typing import TYPE_CHECKING

from clusterkit.ops.state import app_environment

if TYPE_CHECKING:
    from pathlib import Path

    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.app_environment import AppEnvironment
    from clusterkit.ops.state.secrets import Secrets

#: Service -> name of a variable -> digest of its value, and since when it has that, as ISO 8601.
Digests = dict[str, dict[str, tuple[str, str]]]


@dataclass(frozen=True)
class VariableChanges:
    """What a deployment changes about the app's variables: those of services before, and now."""

    path: Path
    before: Digests
    now: Digests

    def remarks(self) -> list[str]:
        """Return a line that names them, and the services that are replaced; none when nothing changes."""
        said: dict[str, str] = {}
        services = [name for name in self.now if self.before.get(name, self.now[name]) != self.now[name]]
        for service in services:
            before, now = self.before[service], self.now[service]
            said |= {name: f"{name} is gone" for name in before.keys() - now.keys()}
            said |= {name: f"{name} is new" for name in now.keys() - before.keys()}
            said |= {name: f"{name} changed" for name in before.keys() & now if before[name] != now[name]}
        listed = ", ".join(said[name] for name in sorted(said))
        return [f"the app's variables: {listed}; replaced: {', '.join(services)}"] if services else []

    def keep(self) -> None:
        """Remember what is deployed now."""
        unfinished = self.path.with_suffix(".part")
        unfinished.touch(mode=0o600)
        unfinished.write_text(json.dumps(self.now, indent=1) + "\n", encoding="utf-8")
        unfinished.rename(self.path)


def compare(cluster: Cluster, found: AppEnvironment, secrets: Secrets) -> VariableChanges:
    """Return how ``found`` differs from what was deployed last."""
    before = _read(_path(cluster))
    times = {
        (name, digest): since for variables in before.values() for name, (digest, since) in variables.items()
    }
    this_moment = datetime.now().astimezone().isoformat(timespec="seconds")

    def entry(name: str, value: str) -> tuple[str, str]:
        digest = hmac.new(secrets.erlang_cookie.encode(), value.encode(), "sha256").hexdigest()
        return digest, times.get((name, digest), this_moment)

    now = {
        service: {name: entry(name, value) for name, value in variables.items()}
        for service, variables in found.services.items()
    }
    return VariableChanges(_path(cluster), before, now)


@dataclass(frozen=True)
class Secret:
    """A secret of the inventory: where its value comes from, who gets it, and since when it is as it is."""

    name: str
    source: str
    services: tuple[str, ...]
    since: str
    """ISO 8601; empty when it was not deployed yet."""

    def to_json(self) -> dict[str, object]:
        """Return it as JSON-safe values."""
        return asdict(self)


def secrets_of(cluster: Cluster) -> list[Secret]:
    """Return the secrets of ``cluster``, by name; none of their values is read."""
    deployed = _read(_path(cluster))
    users: dict[tuple[str, str], list[str]] = {}
    for service, variables in app_environment.given(cluster).items():
        for name, written in variables.items():
            if isinstance(written, app_environment.Origin):
                users.setdefault((name, str(written.source)), []).append(service)
    return [
        Secret(name, source, tuple(services), deployed.get(services[0], {}).get(name, ("", ""))[1])
        for (name, source), services in sorted(users.items())
    ]


def _path(cluster: Cluster) -> Path:
    return cluster.state_dir / "variables.json"


def _read(path: Path) -> Digests:
    try:
        content = json.loads(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    return {
        service: {name: (digest, since) for name, (digest, since) in variables.items()}
        for service, variables in content.items()
    }
