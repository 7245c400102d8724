"""The app's configuration in each release: what a rollback restores besides the code.

That is `celery_app`, the plain variables, and each node's pool and limits. Everything else stays as the
inventory has it: an old secret may be revoked, an operator may just have scaled up, and a new queue may hold
tasks. The configuration is no part of a build's ID, or one node's variable would replace all nodes.

The hosts keep the file encrypted (`keystore`), because a forged variable could run code in the workers.
"""

import hashlib
import json
from dataclasses import asdict, dataclass
from typing import Any, Final
lazy from collections.abc import Collection, Iterator, Mapping

from clusterkit.ops.inventory.model import Cluster, Settings
from clusterkit.ops.inventory.model.app_settings import AppSettings
from clusterkit.ops.inventory.model.workers import NODE_KEYS, Sizes, WorkerNode
from clusterkit.ops.state.credentials import cached_files, keystore
from clusterkit.ops.state.credentials.vault import write_private
from clusterkit.ops.state.records.releases import Record
lazy from clusterkit.ops.state.credentials.app_environment import AppEnvironment

#: The keys of a worker node that a rollback restores, besides `environment`.
_RESTORED_KEYS: Final = tuple(name for name, key in NODE_KEYS.items() if key.is_restored)
#: The top-level keys that the build or this module covers.
_OF_A_RELEASE: Final = {
    *("app_source", "dependency_groups", "dependency_files", "exclude_packages", "dependency_overrides"),
    *("python", "working_directory", "include_ignored", "celery_app", "environment", "worker_nodes"),
}
_TOP: Final = ""


@dataclass(frozen=True)
class Scope:
    """The configuration of the inventory's top level, or of one worker node.

    Attributes:
        settings: The restored keys, without those that the inventory leaves to the app.
        hidden: The names of the variables that come from secrets or from an `env_file`.
        pool, concurrency: What a node ran with. The concurrency is None if the inventory omits it.
    """

    settings: dict[str, Any]
    environment: dict[str, str]
    hidden: list[str]
    pool: str = ""
    concurrency: Any = None


@dataclass(frozen=True)
class Configuration:
    """The scopes by node name, or "" for the top level, and a digest of each of the ``others`` settings."""

    scopes: dict[str, Scope]
    others: dict[str, str]

    @classmethod
    def of(cls, cluster: Cluster, files: Collection[str], secrets: Mapping[str, str]) -> Configuration:
        """Return the configuration of ``cluster``.

        ``files`` has the names in its `env_file`, and ``secrets`` a keyed digest of each hidden variable.
        """
        hidden = {*files, *cluster.secrets}
        scopes = {_TOP: Scope({"celery_app": cluster.celery_app}, dict(cluster.environment), sorted(hidden))}
        for node in (node for node in cluster.worker_nodes if not node.external):
            omitted, values = cluster.omitted.get(node.name, {}), node.model_dump(mode="json")
            scopes[node.name] = Scope(
                {key: values[key] for key in _RESTORED_KEYS if key not in omitted},
                dict(node.environment),
                sorted({*hidden, *node.secrets}),
                node.pool,
                None if "concurrency" in omitted else values["concurrency"],
            )
        return cls(scopes, {**{subject: _digest(value) for subject, value in _others(cluster)}, **secrets})

    @classmethod
    def from_json(cls, content: dict[str, Any]) -> Configuration:
        """Return the configuration that `dataclasses.asdict` has converted to ``content``."""
        return cls({name: Scope(**scope) for name, scope in content["scopes"].items()}, content["others"])

    def differences(self, old: Configuration) -> list[str]:
        """Return the keys that restoring ``old`` would change. A node that only one of them has stays."""
        keys = []
        for name in (name for name in self.scopes if name in old.scopes):
            new, then, path = self.scopes[name], old.scopes[name], f"worker_nodes.{name}." if name else ""
            keys += [path + key for key in _differing(new.settings, then.settings)]
            variables = _variables(then, new.environment, new.hidden)
            keys += [f"{path}environment.{key}" for key in _differing(new.environment, variables)]
        return keys

    def other_differences(self, old: Configuration) -> list[str]:
        """Return the settings that differ from those of ``old``, and that a rollback leaves."""
        return _differing(self.others, old.others)

    def lost_secrets(self, old: Configuration) -> list[str]:
        """Return the names of the secret variables that a service had with ``old``, and now lacks."""
        shared, lost = self.scopes[_TOP].environment, set[str]()
        for name in self.scopes.keys() & old.scopes.keys():
            scope = self.scopes[name]
            lost |= set(old.scopes[name].hidden).difference(scope.hidden, scope.environment, shared)
        return sorted(lost)

    def restored(self, cluster: Cluster, environment: AppEnvironment) -> tuple[Cluster, AppEnvironment]:
        """Return ``cluster`` and its ``environment`` with this configuration."""
        cluster = self.applied_to(cluster, environment.files)
        return cluster, environment.with_variables_of(cluster)

    def applied_to(self, cluster: Cluster, files: Collection[str] | None = None) -> Cluster:
        """Return ``cluster`` with this configuration.

        ``files`` has the names in its `env_file`. Without them, the variables stay as they are.
        """
        top, hidden = self.scopes[_TOP], {*(files or ()), *cluster.secrets}
        update, nodes, omitted = dict(top.settings), [], dict(cluster.omitted)
        if files is not None:
            update["environment"] = _variables(top, cluster.environment, hidden)
        for node in cluster.worker_nodes:
            scope = None if node.external else self.scopes.get(node.name)
            values: dict[str, Any] = {}
            if scope:
                values, omitted[node.name] = _node_settings(scope, node, omitted.get(node.name, {}))
            if scope and files is not None:
                values["environment"] = _variables(scope, node.environment, {*hidden, *node.secrets})
            nodes.append(node.model_copy(update=values))
        restored = cluster.model_copy(update={**update, "worker_nodes": tuple(nodes), "omitted": omitted})
        return restored.with_app_settings(cluster.app_settings) if cluster.app_settings else restored


def _node_settings(
    scope: Scope, node: WorkerNode, omitted: dict[str, Any]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the values that restore ``node``, and its new entry of `Cluster.omitted`."""
    keys, written = list(_RESTORED_KEYS), dict(scope.settings)
    if scope.pool != node.pool:  # or a prefork node would fork once for each greenlet of a gevent node
        keys.append("concurrency")
        if size := scope.concurrency:
            written["concurrency"] = Sizes(**size) if isinstance(size, dict) else size
    values = {key: written.get(key, WorkerNode.model_fields[key].default) for key in keys}
    left_to_app = {key: values[key] for key in keys if key not in written and key in AppSettings.model_fields}
    return values, {key: value for key, value in omitted.items() if key not in keys} | left_to_app


def _variables(old: Scope, plain: Mapping[str, str], hidden: Collection[str]) -> dict[str, str]:
    """Return the variables of ``old``. One that has become a secret since, or the reverse, stays as it is."""
    moved = set(old.hidden).symmetric_difference(hidden)
    restored = {name: value for name, value in old.environment.items() if name not in moved}
    return restored | {name: value for name, value in plain.items() if name in moved}


def _others(cluster: Cluster) -> Iterator[tuple[str, object]]:
    """Yield the subject and value of each setting that is no part of a release."""
    keys = Settings.model_fields.keys() - _OF_A_RELEASE - {"secrets"} - cluster.omitted.get(_TOP, {}).keys()
    for key, value in cluster.model_dump(mode="json", include=keys).items():
        if key in {"queues", "logins"}:
            yield from ((f"{key}.{name}", item) for name, item in value.items())
        else:
            yield key, value
    yield "hosts", cluster.members
    for node in cluster.worker_nodes:
        yield f"worker_nodes.{node.name}", node.external
        # A drain changes `hosts`, and the app may choose the concurrency.
        skipped = {*_RESTORED_KEYS, "environment", "secrets", "hosts", *cluster.omitted.get(node.name, {})}
        for key, value in node.model_dump(mode="json", exclude=skipped, exclude_defaults=True).items():
            if key != "name":
                yield f"worker_nodes.{node.name}.{key}", value


def _differing(first: Mapping[str, Any], second: Mapping[str, Any]) -> list[str]:
    return sorted(key for key in {*first, *second} if first.get(key, ...) != second.get(key, ...))


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]


def load(cluster: Cluster) -> dict[str, Configuration]:
    """Return the recorded configurations by `ReleaseEntry.name`. A takeover may have lost them."""
    path = cluster.state_dir / cached_files.CONFIGURATIONS_FILE
    stored = json.loads(path.read_bytes()) if path.exists() else {}
    return {name: Configuration.from_json(content) for name, content in stored.items()}


def number(
    record: Record, known: Mapping[str, Configuration], build: str, new: Configuration, preferred: str
) -> int:
    """Return the `ReleaseEntry.configuration` of ``new`` with ``build``: an equal one's, or an unused one.

    Of several equal ones, the entry named ``preferred`` wins, and then the newest.
    """
    entries = [entry for entry in reversed([*record.withdrawn, *record.entries]) if entry.id == build]
    for entry in sorted(entries, key=lambda entry: entry.name != preferred):
        if entry.name in known and not new.differences(known[entry.name]):
            return entry.configuration
    return max((entry.configuration for entry in entries), default=0) + 1


def save(cluster: Cluster, record: Record, name: str, configuration: Configuration) -> None:
    """Record the ``configuration`` of the entry ``name``, and drop those that ``record`` no longer has.

    The caller must hold the cluster lock.
    """
    before, names = load(cluster), {entry.name for entry in (*record.withdrawn, *record.entries)}
    after = {other: kept for other, kept in before.items() if other in names} | {name: configuration}
    if after != before:
        content = json.dumps({other: asdict(kept) for other, kept in after.items()})
        with keystore.publishing(cluster):
            write_private(cluster.state_dir / cached_files.CONFIGURATIONS_FILE, content.encode())


def pinned(cluster: Cluster) -> Configuration | None:
    """Return the configuration that a rollback has put in the place of the inventory's, or None."""
    entry = Record.load(cluster).pinned(cluster)
    return load(cluster).get(entry.name) if entry and entry.restores else None


def with_pinned(cluster: Cluster, environment: AppEnvironment) -> tuple[Cluster, AppEnvironment]:
    """Return ``cluster`` and its ``environment`` with a `pinned` configuration."""
    configuration = pinned(cluster)
    return configuration.restored(cluster, environment) if configuration else (cluster, environment)


def as_deployed(cluster: Cluster) -> Cluster:
    """Return ``cluster`` with the pools and limits of a `pinned` configuration."""
    configuration = pinned(cluster)
    return configuration.applied_to(cluster) if configuration else cluster
