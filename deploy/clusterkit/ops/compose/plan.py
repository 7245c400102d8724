"""Plan a Compose project from the inventory and the chosen variants (override files in `compose/variants/`).

Each service's files, environment and command come from the data of its Ansible role (``config.roles``).
"""

import hashlib
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Iterator

import yaml

from clusterkit.ops.common import resources
from clusterkit.ops.compose import images
from clusterkit.ops.config.roles import flower, rabbitmq, scheduler, valkey, worker
from clusterkit.ops.config.roles.app import App
from clusterkit.ops.inventory.model import Cluster, Host, WorkerNode
from clusterkit.ops.inventory.model.workers import keys_refused_by
from clusterkit.runtime.core.config.capabilities import fitted
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.util.suggest import did_you_mean
lazy from clusterkit.ops.build.images import ComposeRelease
lazy from clusterkit.ops.config.roles import shapes
lazy from clusterkit.ops.state.credentials.app_environment import AppEnvironment
lazy from clusterkit.ops.state.credentials.secrets import Secrets

#: Compose's `--env-file`, in the state directory. It names the project and its Compose files.
ENVIRONMENT_FILE: Final = "compose.env"
FILES_VARIABLE: Final = "COMPOSE_FILE"
#: Every container has `Project.name` in this variable, also if another project includes an export.
PROJECT_VARIABLE: Final = "CLUSTERKIT_PROJECT"
#: A container reads its files only at start. A change of this variable makes Compose recreate it.
FINGERPRINT_VARIABLE: Final = "CLUSTERKIT_FINGERPRINT"
BROKER_COUNTS: Final = (1, 3)
#: The RabbitMQ version of each Debian release.
_RABBITMQ: Final[frozendict[ComposeRelease, str]] = frozendict({"trixie": "4.0", "forky": "4.3"})
#: The files whose changes `compose up` applies to a running server.
_APPLIED_LIVE: Final = ("users.json", "definitions.json", "memory.conf")
#: Patterns for a line of /proc/net/tcp, by port (proc_net(5)). The health checks look for them.
_LISTENING: Final = ":{:04X} [0-9A-F]*:0000 0A"
_CONNECTED: Final = ":{:04X} 01"
#: A variant can set these variables, which the worker container's command expands.
POOL_VARIABLE: Final = "CLUSTERKIT_POOL"
CONCURRENCY_VARIABLE: Final = "CLUSTERKIT_CONCURRENCY"
#: Containers listen on all interfaces, because their address in the project's network is not known.
_ALL_INTERFACES: Final = "0.0.0.0"  # noqa: S104 - published on loopback only, by compose.yaml


@dataclass(frozen=True)
class Project:
    """A Compose project: its override files, and the cluster with their changes and the chosen brokers."""

    cluster: Cluster
    variants: tuple[Path, ...] = ()
    exported: bool = False
    """Whether Compose runs the project without clusterkit."""

    @property
    def services(self) -> tuple[str, ...]:
        """The names of the cluster's Compose services."""
        group = self.cluster.group
        workers = (f"worker-{node.name}" for node in self.cluster.worker_nodes)
        return (*group("brokers"), *group("results"), *workers, *group("schedulers"), *group("monitors"))

    @property
    def name(self) -> str:
        """The Compose project name: the cluster's name plus a hash of the repository's path."""
        place = hashlib.sha256(str(self.cluster.root).encode()).hexdigest()[:6]
        return f"{self.cluster.name}-{place}"

    @property
    def environment_file(self) -> Path:
        """The path of Compose's `--env-file`."""
        return self.cluster.state_dir / ENVIRONMENT_FILE

    @property
    def folder(self) -> Path:
        """The directory to which `compose up` writes the project."""
        return self.cluster.state_dir / "project"


def project(cluster: Cluster, variants: list[str], brokers: int = 1) -> Project:
    """Return the Compose project for ``cluster``, with the first ``brokers`` of the inventory's brokers.

    ``variants`` names override files in `compose/variants/` of the repository, or else of clusterkit.

    Raises:
        BadInputError: An override file does not exist, or changes a node that the inventory lacks.
    """
    files = tuple(_variant(cluster, name) for name in variants if name)
    merged: dict[str, dict[str, Any]] = {}
    for file in files:
        for name, service in yaml.safe_load(file.read_text(encoding="utf-8"))["services"].items():
            if not name.startswith("worker-"):
                continue
            if name not in Project(cluster).services:
                raise BadInputError(
                    f"{file} changes the service {name}, but the inventory has no such worker node",
                    next_step="set `pool` on one of the inventory's `worker_nodes`, and run"
                    " clusterkit compose up without --variant",
                )
            merged.setdefault(name, {}).update(service.get("environment", {}))
    return Project(_with_variants(cluster, merged, brokers), files)


def variants_in(file: Path) -> list[str]:
    """Return the names of the Compose override files (variants) listed in the env file ``file``."""
    variables = dict(line.split("=", 1) for line in file.read_text(encoding="utf-8").splitlines())
    paths = map(Path, variables[FILES_VARIABLE].strip("'").split(":"))
    return [path.stem for path in paths if path.parent.name == "variants" and path.exists()]


def _variant(cluster: Cluster, name: str) -> Path:
    roots = (resources.KIT, cluster.root)
    known = {path.stem: path for root in roots for path in root.glob("compose/variants/*.yaml")}
    if name not in known:
        raise BadInputError(
            f"variant {name!r} not found: there is no Compose override file compose/variants/{name}.yaml."
            f" {did_you_mean(name, sorted(known), otherwise='Variants')}"
        )
    return known[name]


def _with_variants(cluster: Cluster, services: dict[str, dict[str, Any]], broker_count: int = 1) -> Cluster:
    brokers = cluster.group("brokers")[:broker_count]
    nodes = tuple(_node(node, services.get(f"worker-{node.name}", {})) for node in cluster.worker_nodes)
    omitted = {
        name: {key: value for key, value in keys.items() if key not in {"pool", "concurrency"}}
        for name, keys in cluster.omitted.items()
        if POOL_VARIABLE in services.get(f"worker-{name}", {})
    }
    return cluster.model_copy(
        update={
            "omitted": cluster.omitted | omitted,
            "members": {**cluster.members, "brokers": brokers},
            "hosts": {name: host for name, host in cluster.hosts.items() if _runs(name, host, brokers)},
            "worker_nodes": nodes,
        }
    )


def _runs(name: str, host: Host, brokers: tuple[str, ...]) -> bool:
    return "brokers" not in host.groups or name in brokers


def _node(node: WorkerNode, environment: dict[str, Any]) -> WorkerNode:
    if POOL_VARIABLE not in environment:
        return node
    changes = {"pool": environment[POOL_VARIABLE], "concurrency": environment[CONCURRENCY_VARIABLE]}
    kept = node.model_dump(exclude=set(keys_refused_by(changes["pool"])))
    return WorkerNode.model_validate({**kept, **changes})


@dataclass(frozen=True)
class Service:
    """The generated configuration of one Compose service: its files and its environment variables."""

    name: str
    files: dict[str, str]
    environment: dict[str, str]
    stop_timeout: int
    """Graceful shutdown timeout in seconds."""


def services(
    project: Project,
    secrets: Secrets,
    environment: AppEnvironment,
    debian: ComposeRelease,
    memory: dict[str, int] | None = None,
) -> list[Service]:
    """Return the files and environment of each Compose service, rendered from the service's Ansible role.

    ``memory`` has the Docker engine's MiB for each host.
    """
    cluster = project.cluster
    ports = cluster.ports
    app = App(from_inside(cluster), secrets, environment, images.APP_FOLDER)
    api = f"{cluster.internal_name('brokers')}:{ports.management}"
    monitor = flower.services_in(images.HELPERS_FOLDER, app.cluster, secrets, _ALL_INTERFACES, api)
    monitors = {host: {"service_set": monitor} for host in cluster.group("monitors")}
    by_health_check = {
        _LISTENING.format(ports.amqp): _brokers(cluster, secrets, debian),  # the port opens last during boot
        _LISTENING.format(ports.results): _containers(valkey.entries(cluster, secrets, None, memory)),
        _CONNECTED.format(ports.amqp): _workers(app),
        _CONNECTED.format(ports.results): _containers(scheduler.entries(app)),
        _LISTENING.format(ports.flower): _containers(monitors),
    }
    planned = []
    for socket, containers in by_health_check.items():
        for service in containers:
            service.environment["CLUSTERKIT_SOCKET"] = socket
            service.environment[PROJECT_VARIABLE] = project.name
            service.environment[FINGERPRINT_VARIABLE] = fingerprint(project, service.files)
            planned.append(service)
    return planned


def _brokers(cluster: Cluster, secrets: Secrets, debian: ComposeRelease) -> Iterator[Service]:
    for service in _containers(rabbitmq.entries(cluster, secrets, None)):
        # A node imports this file at boot. If no other node has to join first, it can have the queues too.
        if len(cluster.group("brokers")) == 1:
            definitions = fitted(json.loads(service.files["rabbitmq/definitions.json"]), _RABBITMQ[debian])
            service.files["rabbitmq/users.json"] = json.dumps(definitions, indent=4, sort_keys=True)
        yield service


def _workers(app: App) -> Iterator[Service]:
    # Pool and concurrency are passed as environment variables, so that a variant can override them.
    # compose/images/start expands them, and defines `cores` and `replica`.
    pool = f"--pool ${POOL_VARIABLE} --concurrency $((${CONCURRENCY_VARIABLE}))"
    # For `celery inspect` in the container: see compose/images/worker/celery.
    control: shapes.File = {**app.cluster_file("flower"), "path": f"{app.cluster.home}/worker/control.json"}
    for node in app.cluster.worker_nodes:
        auto = f"{node.auto_concurrency.per_core} * cores + {node.auto_concurrency.plus}"
        # A container is replaced, not handed over, so it has no slot.
        main = worker.service(app, node, f"{node.hosts[0]}$(replica)", pool, slot="")
        main["environment"] |= {
            POOL_VARIABLE: worker.celery_pool(node),
            CONCURRENCY_VARIABLE: auto if node.concurrency == "auto" else str(node.concurrency),
        }
        yield _container(main["name"], app.cluster.home, [main], [app.cluster_file("worker"), control])


def _containers(entries: dict[str, dict[str, Any]]) -> Iterator[Service]:
    """Yield a Compose service for each host of a role's ``entries``, named after the host."""
    for host, entry in entries.items():
        service_set = entry["service_set"]
        yield _container(host, Path(service_set["home"]), service_set["services"], service_set["files"])


def _container(name: str, home: Path, services: list[shapes.Service], files: list[shapes.File]) -> Service:
    """Return the Compose service ``name``. The last of ``services`` is the container's main process."""
    *sidecars, main = services
    directory = Path(main["working_directory"])
    environment = {
        **{key: str(value) for key, value in main.get("environment", {}).items()},
        **main.get("secret_environment", {}),
        "CLUSTERKIT_COMMAND": main["command"].strip(),
        "CLUSTERKIT_DIRECTORY": str(directory),
    }
    environment.pop("CLUSTERKIT_RELEASE", None)  # the image knows its release
    if sidecars:
        environment["CLUSTERKIT_BESIDE"] = "; ".join(item["command"] for item in sidecars)
    own_files = {
        str(path.relative_to(home)): file["content"]
        for file in files
        if (path := Path(file["path"])).is_relative_to(home / directory.relative_to(home).parts[0])
    }
    return Service(name, own_files, environment, main["stop_timeout"])


def fingerprint(project: Project, files: dict[str, str]) -> str:
    """Return a digest of ``files``, omitting those whose changes need no restart."""
    omitted = () if project.exported else _APPLIED_LIVE
    counted = sorted((name, text) for name, text in files.items() if not name.endswith(omitted))
    return hashlib.sha256(repr(counted).encode()).hexdigest()


def from_inside(cluster: Cluster) -> Cluster:
    """Return a copy of ``cluster`` with the addresses that containers use: DNS names, one for all brokers.

    One URL per broker would not work: with a list of URLs, a Celery worker stalls when one broker is down.
    """
    hosts = {
        name: host.model_copy(update={"address": cluster.internal_name(name)})
        for name, host in cluster.hosts.items()
    }
    hosts["brokers"] = Host(name="brokers", groups=("brokers",), address=cluster.internal_name("brokers"))
    members = {**cluster.members, "brokers": ("brokers",)}
    return cluster.model_copy(update={"hosts": hosts, "members": members})
