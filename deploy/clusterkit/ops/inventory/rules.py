"""Validation rules that involve several settings.

The rules run on the raw YAML values, so that all problems are reported together even when the model cannot
be built. They skip values of the wrong type, which Pydantic reports.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, get_args
lazy from collections.abc import Callable, Iterator

from clusterkit.ops.inventory.app_variables import APP_VARIABLES
from clusterkit.ops.inventory.model.app import app_source, joined, locations, version_hint
from clusterkit.ops.inventory.model.existing import DEPENDENT_KEYS, URL_KEYS
from clusterkit.ops.inventory.model.fields import overlap
from clusterkit.ops.inventory.model.ports import ONLY_ON_HOSTS, default_ports
from clusterkit.ops.inventory.model.settings import Backend, Settings, is_apt_source
from clusterkit.ops.inventory.model.workers import (
    NODE_KEYS,
    POOLS,
    WorkerNode,
    keys_refused_by,
    profile_defaults,
    profiles_of,
)
from clusterkit.ops.inventory.yaml_source import KeyPath, format_path
from clusterkit.runtime.contract.cluster_file import OWN_PRODUCERS
from clusterkit.runtime.util.suggest import did_you_mean

#: The key path and message of an error or warning.
Finding = tuple["KeyPath", str]

#: Eventlet 0.41 warns at every start, and `celery[eventlet]` installs nothing on Python 3.10 or later.
_EVENTLET: Final = (
    "eventlet is deprecated by its maintainers, who plan to end support in April 2027, so this pool is"
    " provisional. Switch to `pool: gevent`; only tasks that import eventlet directly need changes"
)


@dataclass(frozen=True)
class RawSettings:
    """The unvalidated inventory settings, the hosts, and the folders that relative paths start from."""

    raw: dict[str, Any]
    members: dict[str, tuple[str, ...]]
    hosts: tuple[str, ...]
    root: Path
    directory: Path

    def get(self, key: str, kind: type) -> Any:
        """Return the setting ``key`` or its default. Return None if the value is not of the type ``kind``."""
        value = self.raw.get(key, Settings.model_fields[key].default)
        return value if isinstance(value, kind) and not isinstance(value, bool) else None

    @property
    def queues(self) -> dict[str, Any] | None:
        """The queues by name, or None if `queues` is missing, empty or not a mapping."""
        return self.get("queues", dict) or None

    def nodes(self) -> Iterator[tuple[KeyPath, dict[str, Any]]]:
        """Yield (key path, settings) for each entry of `worker_nodes`, skipping malformed entries."""
        return self._entries("worker_nodes")

    def producers(self) -> Iterator[tuple[KeyPath, dict[str, Any]]]:
        """Yield (key path, settings) for each entry of `producers`, skipping malformed entries."""
        return self._entries("producers")

    def _entries(self, key: str) -> Iterator[tuple[KeyPath, dict[str, Any]]]:
        for index, entry in enumerate(self.get(key, list) or []):
            if isinstance(entry, dict):
                yield (key, index), entry


def problems(written: RawSettings) -> Iterator[Finding]:
    """Yield the errors found by all rules."""
    for rule in _RULES:
        yield from rule(written)


def node_problems(node: dict[str, Any]) -> list[Finding]:
    """Return the conflicts among the keys of one entry of `worker_nodes`."""
    written = RawSettings({"worker_nodes": [node]}, {}, (), Path(), Path())
    return [*_options_suit_the_pool(written), *_soft_limit_is_lower(written)]


def warnings(written: RawSettings) -> Iterator[Finding]:
    """Yield warnings about settings that have no effect, lose tasks or are deprecated."""
    if written.raw.get("celery_settings") == "stock":
        yield (
            ("celery_settings",),
            "stock uses Celery's defaults and classic queues: this cluster LOSES tasks",
        )
    for key in URL_KEYS.values():
        if re.search(r":[^/:@]+@", written.get(key, str) or ""):
            yield (key,), "has a password, which is committed with this file: use {file: secrets.yml} instead"
    for path, node in written.nodes():
        pool = _pool(node)
        if node.get("external") and written.raw.get("env_file"):
            yield (
                (*path, "external"),
                "an export omits `env_file`: pass those files where the node is started",
            )
        if pool == "eventlet":
            yield (*path, "pool"), _EVENTLET
        for key, properties in NODE_KEYS.items():
            # On the asyncio pool, a time limit is meant for async tasks.
            if (
                node.get(key) is not None
                and pool in POOLS
                and pool not in (*properties.enforced_by, "asyncio")
            ):
                yield (*path, key), _no_effect(pool, key)
        if node.get("soft_time_limit") is not None and profiles_of(written.raw, node) == ["throughput"]:
            yield (
                (*path, "soft_time_limit"),
                "disables batching, which removes most of the benefit of the `throughput` profile",
            )


def _no_effect(pool: str, key: str) -> str:
    if key != "time_limit":
        pools = " or ".join(NODE_KEYS[key].enforced_by)
        return f"has no effect with the {pool} pool; only {pools} enforces it for plain functions"
    return (
        f"is not enforced by the {pool} pool (only by prefork and gevent), so a hung task keeps its slot."
        " It still determines the broker's consumer_timeout"
        + ("" if pool == "eventlet" else ", and applies to async tasks")
    )


def _pool(node: dict[str, Any]) -> str:
    pool = node.get("pool", WorkerNode.model_fields["pool"].default)
    return pool if isinstance(pool, str) else ""


def _strings(node: dict[str, Any], key: str) -> Iterator[tuple[int, str]]:
    values = node.get(key)
    for index, value in enumerate(values if isinstance(values, list) else []):
        if isinstance(value, str):
            yield index, value


def _names_differ(written: RawSettings) -> Iterator[Finding]:
    # Two nodes with the same name@host would compete for one control queue.
    yield from _taken_names(written.nodes(), {})
    own = {name: f"the built-in producer of {name}.json" for name in OWN_PRODUCERS}
    yield from _taken_names(written.producers(), own)


def _taken_names(
    entries: Iterator[tuple[KeyPath, dict[str, Any]]], taken: dict[str, str]
) -> Iterator[Finding]:
    for path, entry in entries:
        name = entry.get("name")
        if not isinstance(name, str):
            continue
        if name in taken:
            yield (*path, "name"), f"{name!r} is already used by {taken[name]}: choose a unique name"
        taken.setdefault(name, format_path(path))


def _queues_are_known(written: RawSettings) -> Iterator[Finding]:
    if written.queues is None:
        return
    for path, entry in (*written.nodes(), *written.producers()):
        for index, queue in _strings(entry, "queues"):
            if queue not in written.queues:
                hint = did_you_mean(queue, written.queues, otherwise="Queues")
                yield (*path, "queues", index), f"unknown queue {queue!r}. {hint}"


def _queues_do_not_overlap(written: RawSettings) -> Iterator[Finding]:
    queues = written.queues or {}
    for queue in queues:
        if problem := overlap(queue, queues):
            yield ("queues", queue), f"{problem}. Rename one of them"


def _app_queues_are_not_for_tasks(written: RawSettings) -> Iterator[Finding]:
    keys = ("app_queues", "app_exchanges")
    for key in keys:
        for index, name in _strings(written.raw, key):
            if name in (written.queues or ()):
                yield (key, index), f"{name!r} is the name of a task queue: remove it here"
    for path, producer in written.producers():
        if producer.get("app_queues") is True and not any(map(written.raw.get, keys)):
            yield (*path, "app_queues"), "grants nothing: list the names in the top-level `app_queues`"


def _queues_are_consumed(written: RawSettings) -> Iterator[Finding]:
    nodes = list(written.nodes())
    if not nodes:
        return
    queues = written.queues or {}
    consumed = {queue for _, node in nodes for _, queue in _strings(node, "queues")}
    if consumed - queues.keys():
        return  # Probably a misspelled queue name, which another rule reports.
    for queue in queues:
        if queue not in consumed:
            yield (
                ("queues", queue),
                "no worker node consumes this queue. Add it to a node's `queues`, or remove it",
            )


def _default_queue_is_known(written: RawSettings) -> Iterator[Finding]:
    queue = written.get("default_queue", str)
    if queue is None or written.queues is None or queue in written.queues:
        return
    hint = did_you_mean(queue, written.queues, otherwise="Queues")
    if "default_queue" in written.raw:
        yield ("default_queue",), f"unknown queue {queue!r}. {hint}"
    else:
        yield ("queues",), f"has no queue {queue!r}: add it, or set default_queue to another. {hint}"


def _no_duplicates(written: RawSettings) -> Iterator[Finding]:
    for path, entry in (*written.nodes(), *written.producers()):
        for key in ("queues", "hosts", "writable", "devices"):
            for index, value in _strings(entry, key):
                if value in entry[key][:index]:
                    yield (*path, key, index), f"{value!r} is listed twice"


def _hosts_are_workers(written: RawSettings) -> Iterator[Finding]:
    workers = written.members.get("workers", ())
    for path, node in written.nodes():
        for index, host in _strings(node, "hosts"):
            if host in workers or not workers:
                continue
            if host in written.hosts:
                message = f"{host!r} is not in the group workers"
            else:
                hint = did_you_mean(host, workers, otherwise="Hosts in workers")
                message = f"unknown host {host!r}. {hint}"
            yield (*path, "hosts", index), message


def _soft_limit_is_lower(written: RawSettings) -> Iterator[Finding]:
    for path, node in written.nodes():
        limits = profile_defaults(written.raw, node) | node
        soft, hard = node.get("soft_time_limit"), limits.get("time_limit")
        if isinstance(soft, int) and isinstance(hard, int) and soft >= hard:
            origin = "" if "time_limit" in node else ", the default"
            yield (*path, "soft_time_limit"), f"{soft} s must be below time_limit ({hard} s{origin})"


def _profiles_agree(written: RawSettings) -> Iterator[Finding]:
    for path, node in written.nodes():
        profiles = profiles_of(written.raw, node)
        if len(profiles) > 1:
            yield (
                (*path, "queues"),
                f"have different profiles ({', '.join(profiles)}): use a separate node for each profile",
            )
        multiplier = node.get("prefetch_multiplier")
        if profiles == ["long-tasks"] and isinstance(multiplier, int) and multiplier > 1:
            yield (
                (*path, "prefetch_multiplier"),
                f"must be 1 with the long-tasks profile, got {multiplier}: tasks would wait behind long ones",
            )
        if profiles == ["long-tasks"] and node.get("max_wait") is not None:
            yield (*path, "max_wait"), "has no effect with the long-tasks profile: remove it"


def _options_suit_the_pool(written: RawSettings) -> Iterator[Finding]:
    for path, node in written.nodes():
        pool = _pool(node)
        for key in keys_refused_by(pool):
            if node.get(key) is not None:
                pools = " or ".join(NODE_KEYS[key].pools)
                yield (*path, key), f"requires the {pools} pool, but this node uses {pool}"
        if pool == "solo" and node.get("concurrency", "auto") not in ("auto", 1):
            yield (*path, "concurrency"), "must be 1 or auto: the solo pool runs one task at a time"
        if pool in {"threads", "asyncio"} and isinstance(node.get("concurrency"), dict):
            yield (*path, "concurrency"), f"the {pool} pool cannot be resized: use a number or auto"


def _variables_are_either_secret_or_not(written: RawSettings) -> Iterator[Finding]:
    for path, settings in [((), written.raw), *written.nodes()]:
        plain, secret = (settings.get(key) for key in APP_VARIABLES)
        if isinstance(plain, dict) and isinstance(secret, dict):
            for name in plain.keys() & secret.keys():
                yield (*path, "environment", name), "is also defined in `secrets`: remove one of the two"


def _ports_differ(written: RawSettings) -> Iterator[Finding]:
    own = written.raw.get("ports")
    if not isinstance(own, dict):
        return
    unused = ONLY_ON_HOSTS if written.get("service_backend", str) == "supervisor" else ()
    ports = {name: port for name, port in (default_ports(written.raw) | own).items() if name not in unused}
    for name, port in own.items():
        others = [other for other, number in ports.items() if number == port and other != name]
        if others and name in ports:
            yield ("ports", name), f"port {port} is also used by {' and '.join(others)}"


#: Backend -> setting that requires it -> explanation for users of other backends.
_ONLY_WITH: Final[frozendict[str, dict[str, str]]] = frozendict(
    {
        "supervisor": {
            "home": "other backends use fixed paths",
            "bind_address": "hosts listen on their own address (cluster_address in hosts.yml)",
        },
        "systemd": {
            "client_networks": "other backends have no firewall",
            "hosts_from": "other backends run on one machine",
            "worker_networks": "other backends have no firewall",
            "client_certificates": "other backends do not use TLS",
            "flower_certificate": "other backends do not use TLS",
            "operator_networks": "other backends have no firewall",
            "rabbitmq_packages": "other backends do not install RabbitMQ with apt on hosts",
            "rabbitmq_plugins": "other backends enable only the management plugin",
            "firewall": "other backends have no firewall",
            "prometheus": (
                "`clusterkit cluster metrics --out DIR` writes a configuration for your own Prometheus"
            ),
            "alerts": "`clusterkit cluster metrics --out DIR` writes alert rules for your own Prometheus",
        },
    }
)


def _settings_suit_the_backend(written: RawSettings) -> Iterator[Finding]:
    backend = written.get("service_backend", str)
    for needed, settings in _ONLY_WITH.items():
        for key, instead in settings.items():
            if key in written.raw and backend in get_args(Backend) and backend != needed:
                yield (key,), f"only works with service_backend: {needed}; {instead}"
    for path, node in written.nodes():
        for key, properties in NODE_KEYS.items():
            if (
                properties.needs_systemd
                and node.get(key) is not None
                and backend in {"supervisor", "compose"}
            ):
                yield (*path, key), "only works with service_backend: systemd"
        if not isinstance(node.get("concurrency"), dict):
            continue
        if backend == "compose":
            yield (*path, "concurrency"), "nodes cannot be resized with Compose: use a number or auto"
        if written.get("celery_settings", str) == "stock":
            yield (*path, "concurrency"), "nodes cannot be resized with celery_settings: stock; use a number"


#: Keys that need a host that runs the app.
_OF_RELEASES: Final = (
    *("app_source", "dependency_groups", "dependency_files", "exclude_packages", "dependency_overrides"),
    "include_ignored",
    *("python", "system_packages", "writable", "umask", "working_directory", "canary", "stop_timeout"),
)


def unneeded_groups(raw: dict[str, Any]) -> list[str]:
    """Return the groups that need no hosts, because the settings ``raw`` make their services external."""
    nodes = raw.get("worker_nodes")
    external = (
        [isinstance(node, dict) and node.get("external") for node in nodes] if type(nodes) is list else []
    )
    unneeded = {"workers": external and all(external), "schedulers": raw.get("external_scheduler")}
    existing = [group for group, key in URL_KEYS.items() if raw.get(key)]
    return [*existing, *(group for group, so in unneeded.items() if so)]


def _existing_servers_replace_own(written: RawSettings) -> Iterator[Finding]:
    raw, place = written.raw, "hosts_from" if written.raw.get("hosts_from") else "hosts.yml"
    for group, key in URL_KEYS.items():
        if not raw.get(key):
            continue
        if raw.get("service_backend") == "compose":
            yield (key,), "does not work with service_backend: compose; use supervisor or external nodes"
        elif raw.get("celery_settings") == "stock":
            yield (key,), "does not work with celery_settings: stock"
        elif written.members.get(group):
            yield (key,), f"replaces the group {group}: remove that group from {place}"
    for key, needed in (DEPENDENT_KEYS | {"max_message_size": "broker_url"}).items():
        if raw.get(key) and not raw.get(needed):
            yield (key,), f"requires {needed}"
    for key in ("rabbitmq_packages", "client_certificates"):
        if raw.get("broker_url") and raw.get(key, "") not in ("", "none"):
            yield (key,), "configures clusterkit's own broker, so it does not work with broker_url"


#: Keys that configure one of the cluster's own servers -> the key that replaces that server.
_SERVER_SETTINGS: Final = frozendict(
    {
        "rabbitmq_settings": "broker_url",
        "rabbitmq_plugins": "broker_url",
        "valkey_settings": "result_url",
    }
)


def _server_settings_have_a_server(written: RawSettings) -> Iterator[Finding]:
    for key, url in _SERVER_SETTINGS.items():
        if not written.raw.get(key):
            continue
        if written.raw.get(url):
            yield (key,), f"configures clusterkit's own server, so it does not work with {url}"
        elif written.raw.get("service_backend") == "compose":
            yield (key,), "does not work with service_backend: compose; use supervisor or systemd"


def _external_nodes_are_valid(written: RawSettings) -> Iterator[Finding]:
    is_compose = written.raw.get("service_backend") == "compose"
    if is_compose and written.raw.get("external_scheduler"):
        yield ("external_scheduler",), "does not work with service_backend: compose"
    for path, node in written.nodes():
        keys = {key: properties for key, properties in NODE_KEYS.items() if key in node}
        if not node.get("external"):
            for key in (key for key in keys if keys[key].needs_external):
                yield (*path, key), "requires `external: true`"
            continue
        for key in (key for key in keys if keys[key].if_external):
            yield (*path, key), f"does not apply to an external node: {keys[key].if_external}"
        if node.get("name") == "scheduler":
            yield (*path, "name"), "'scheduler' is reserved for the external scheduler: choose another name"
        if is_compose:
            yield (*path, "external"), "does not work with service_backend: compose"
        if written.raw.get("celery_settings") == "stock":
            yield (*path, "external"), "does not work with celery_settings: stock"


def _app_settings_have_a_host(written: RawSettings) -> Iterator[Finding]:
    raw = written.raw
    absent = {group for group in unneeded_groups(raw) if not written.members.get(group)} - URL_KEYS.keys()
    if "workers" in absent and raw.get("hooks"):
        yield ("hooks",), "need a worker host: run these commands in the job that deploys the external nodes"
    if absent == {"workers", "schedulers"}:
        for key in raw.keys() & _OF_RELEASES:
            yield (key,), "has no effect, because no host runs the app: remove it"


def _one_host_without_systemd(written: RawSettings) -> Iterator[Finding]:
    if written.get("service_backend", str) == "supervisor" and len(written.hosts) > 1:
        yield (
            ("service_backend",),
            f"supervisor supports only one host, but hosts.yml has {', '.join(written.hosts)}: use systemd",
        )


def _result_memory_has_a_store(written: RawSettings) -> Iterator[Finding]:
    if written.raw.get("result_memory") and written.raw.get("result_url"):
        yield ("result_memory",), "has no effect with `result_url`: set the size where that store is managed"


def _alerts_have_a_prometheus(written: RawSettings) -> Iterator[Finding]:
    for key in ("alerts", "prometheus_disk"):
        if written.raw.get(key) and not written.raw.get("prometheus"):
            yield (key,), "requires `prometheus: true`"


def _stock_settings_are_for_drills(written: RawSettings) -> Iterator[Finding]:
    if written.raw.get("celery_settings") == "stock" and written.raw.get("drills") is not True:
        yield (
            ("celery_settings",),
            "stock loses tasks and is only for test clusters: set `drills: true`, or use no-loss",
        )


def _app_source_exists(written: RawSettings) -> Iterator[Finding]:
    value = joined(written.raw.get("app_source"))
    folders = locations(value) if isinstance(value, str) else []
    source = folders[0] if len(folders) == 1 else ""
    if not source or ":" in source:  # URLs and the number of entries are validated by the model.
        return
    location = Path(app_source(source, written.root).location)
    if not location.exists():
        if source.startswith("../../"):  # probably meant to lead out of the inventory
            location = Path(app_source(source, written.directory).location)
        yield ("app_source",), f"{source!r} not found: {location} does not exist{version_hint(folders)}"
    elif location.is_file() and location.suffix != ".whl":
        yield ("app_source",), f"{source!r} must be a project directory or a wheel (.whl)"


def _rabbitmq_packages_exist(written: RawSettings) -> Iterator[Finding]:
    source = written.get("rabbitmq_packages", str)
    if written.raw.get("rabbitmq_series") and not source:
        yield ("rabbitmq_series",), "requires rabbitmq_packages"
    if source and not is_apt_source(source):
        folder = written.root / Path(source).expanduser()
        if not any(folder.glob("rabbitmq-server_*.deb")):
            yield ("rabbitmq_packages",), f"no rabbitmq-server_*.deb found in {folder}"


_RULES: Final[tuple[Callable[[RawSettings], Iterator[Finding]], ...]] = (
    _names_differ,
    _queues_are_known,
    _queues_do_not_overlap,
    _app_queues_are_not_for_tasks,
    _queues_are_consumed,
    _default_queue_is_known,
    _no_duplicates,
    _hosts_are_workers,
    _soft_limit_is_lower,
    _profiles_agree,
    _options_suit_the_pool,
    _variables_are_either_secret_or_not,
    _ports_differ,
    _settings_suit_the_backend,
    _existing_servers_replace_own,
    _server_settings_have_a_server,
    _external_nodes_are_valid,
    _app_settings_have_a_host,
    _one_host_without_systemd,
    _result_memory_has_a_store,
    _alerts_have_a_prometheus,
    _stock_settings_are_for_drills,
    _app_source_exists,
    _rabbitmq_packages_exist,
)
