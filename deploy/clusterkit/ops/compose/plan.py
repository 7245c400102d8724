"""Plan a Compose project from the inventory and the chosen variants (override files in `compose/variants/`).

Each service's files, environment and command come from the data of its Ansible role (``config.roles``).
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import yaml

from clusterkit.ops.common import resources
from clusterkit.ops.common.errors import InventoryError
from clusterkit.ops.config import cluster_files as clusterfiles
from clusterkit.ops.config.roles import flower, rabbitmq, scheduler, valkey, worker
from clusterkit.ops.config.roles.app import App
from clusterkit.ops.config.servers import ROLES_ON_HOSTS
from clusterkit.ops.inventory.model import Host, WorkerNode
from clusterkit.runtime._util.suggest import did_you_mean
from clusterkit.runtime.errors import BadInputError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from clusterkit.ops.config.roles import shapes
    from clusterkit.ops.inventory.model import Cluster
    from clusterkit.ops.state.credentials.app_environment import AppEnvironment
    from clusterkit.ops.state.credentials.secrets import Secrets

#: Compose's `--env-file`, in the state directory. It lists the Compose files and their variables.
ENVIRONMENT_FILE: Final = "compose.env"
_FILES_VARIABLE: Final = "COMPOSE_FILE"
_VARIANTS: Final = "variants"
#: Subdirectory of the state directory that backs the `writable` directories.
_DATA: Final = "data"
#: Number of brokers -> variant. All other variants change the pool of the `io` node.
BROKER_VARIANTS: Final[dict[int, str]] = {1: "", 3: "brokers-3"}
#: A variant can set these variables, which the worker container's command expands.
POOL_VARIABLE: Final = "CLUSTERKIT_POOL"
CONCURRENCY_VARIABLE: Final = "CLUSTERKIT_CONCURRENCY"
#: Containers listen on all interfaces, because their address in the project's network is not known.
_ALL_INTERFACES: Final = "0.0.0.0"  # noqa: S104 - published on loopback only, by compose.yaml
#: Node options that are dropped when a variant selects a pool other than prefork.
_PREFORK_ONLY: Final = {"max_tasks_per_child", "max_memory_per_child", "soft_time_limit"}
_CONTAINER_FILE_MODE: Final = 0o644
_OWNER_FILE_MODE: Final = 0o600
_SHARED_FOLDER_MODE: Final = 0o777
_UNQUOTABLE: Final = frozenset("'\\\n")


@dataclass(frozen=True)
class Project:
    """A Compose project: its Compose files, in merge order, and the cluster that those files define."""

    cluster: Cluster
    files: tuple[Path, ...]
    services: tuple[str, ...]
    """Service names from the Compose files."""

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
    def mounts_file(self) -> Path:
        """The path of the generated Compose file that mounts the worker nodes' writable directories."""
        return self.folder / "writable.yaml"

    @property
    def folder(self) -> Path:
        """The directory that holds the configuration files generated for the Compose services."""
        return self.cluster.state_dir / "files"


def project(cluster: Cluster, variants: list[str]) -> Project:
    """Return the Compose project for ``cluster``. ``variants`` names override files in `compose/variants/`.

    Raises:
        BadInputError: An override file does not exist.
        InventoryError: The inventory and the Compose files define different worker nodes.
    """
    folder = cluster.root / "compose"  # a project with other worker nodes has its own copy
    if not all((folder / name).exists() for name in ("compose.yaml", "services.yaml")):
        folder = resources.KIT / "compose"
    files = (folder / "compose.yaml", *(_variant(folder / _VARIANTS, name) for name in variants if name))
    merged: dict[str, dict[str, Any]] = {}
    for file in files:
        for name, service in yaml.safe_load(file.read_text(encoding="utf-8"))["services"].items():
            merged.setdefault(name, {}).update(service.get("environment", {}))
    result = Project(_with_variants(cluster, merged), files, tuple(merged))
    _check(result)
    return result


def variants_in(file: Path) -> list[str]:
    """Return the names of the Compose override files (variants) listed in the env file ``file``."""
    files = map(Path, _value_in(file, _FILES_VARIABLE).split(":"))
    return [file.stem for file in files if file.parent.name == _VARIANTS]


def broker_image_in(file: Path) -> str:
    """Return the broker image tag recorded in the environment file ``file``."""
    return _value_in(file, "BROKER_IMAGE")


def _value_in(file: Path, variable: str) -> str:
    lines = (line.partition("=") for line in file.read_text(encoding="utf-8").splitlines())
    return next(value.strip("'") for name, _, value in lines if name == variable)


def _variant(folder: Path, name: str) -> Path:
    file = folder / f"{name}.yaml"
    if not file.is_file():
        known = sorted(path.stem for path in folder.glob("*.yaml"))
        raise BadInputError(
            f"variant {name!r} not found in {folder}: there is no Compose override file {file.name}."
            f" {did_you_mean(name, known, otherwise='Variants')}"
        )
    return file


def _with_variants(cluster: Cluster, services: dict[str, dict[str, Any]]) -> Cluster:
    brokers = tuple(host for host in cluster.group("brokers") if host in services)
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
    kept = {key: value for key, value in node.model_dump().items() if key not in _PREFORK_ONLY}
    return WorkerNode.model_validate({**kept, **changes})


def _check(project: Project) -> None:
    wanted = {f"worker-{node.name}" for node in project.cluster.worker_nodes}
    has = {name for name in project.services if name.startswith("worker-")}
    problems = [
        *(f"compose/compose.yaml has no service {name}" for name in sorted(wanted - has)),
        *(f"service {name}: the inventory has no such worker node" for name in sorted(has - wanted)),
    ]
    if problems:
        folder, root = project.files[0].parent, project.cluster.root
        copy = "" if folder.parent == root else f"copy {folder} to {root / 'compose'}, then "
        raise InventoryError(
            "the worker nodes of the inventory and the services of compose/compose.yaml differ:",
            problems,
            next_step=f"{copy}add or remove services in compose/compose.yaml to match worker_nodes",
        )


@dataclass(frozen=True)
class Service:
    """The generated configuration of one Compose service: its files and its environment variables."""

    name: str
    files: dict[str, str]
    environment: dict[str, str]
    stop_timeout: int
    """Graceful shutdown timeout in seconds."""


def services(  # noqa: PLR0913 - options by name
    project: Project,
    secrets: Secrets,
    environment: AppEnvironment,
    release: str,
    cores: int,
    *,
    memory: dict[str, int] | None = None,
) -> list[Service]:
    """Return the files and environment of each Compose service, rendered from the service's Ansible role.

    ``cores`` is the Docker engine's number of CPU cores, used for `concurrency: auto`. ``memory`` has the
    engine's MiB for each host.
    """
    cluster = project.cluster
    app = App(_with_one_broker(_by_name(cluster)), secrets, environment, release)
    api = f"{cluster.internal_name('brokers')}:{cluster.ports.management}"
    monitor = flower.services_in(f"{release}/helpers", app.cluster, secrets, _ALL_INTERFACES, api)
    return [
        *_containers(rabbitmq.entries(cluster, secrets, None)),
        *_containers(valkey.entries(cluster, secrets, None, memory)),
        *_workers(app, cores),
        *_containers(scheduler.entries(app)),
        *_containers({host: {"service_set": monitor} for host in cluster.group("monitors")}),
    ]


def _workers(app: App, cores: int) -> Iterator[Service]:
    # Pool and concurrency are passed as environment variables, so that a variant can override them.
    pool = f"--pool ${{{POOL_VARIABLE}}} --concurrency ${{{CONCURRENCY_VARIABLE}}}"
    for node in app.cluster.worker_nodes:
        chosen = {
            POOL_VARIABLE: worker.celery_pool(node),
            CONCURRENCY_VARIABLE: str(node.concurrency_on(cores)),
        }
        for host in node.hosts:
            main = worker.service(app, node, host, pool, slot="")  # a container is replaced, not handed over
            main["environment"] |= chosen
            yield _container(main["name"], app.cluster.home, [main], [app.cluster_file("worker")])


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
    if sidecars:
        environment["CLUSTERKIT_BESIDE"] = " & ".join(item["command"] for item in sidecars)
    own_files = {
        str(path.relative_to(home)): file["content"]
        for file in files
        if (path := Path(file["path"])).is_relative_to(home / directory.relative_to(home).parts[0])
    }
    # A container reads its files only at start. A changed variable makes Compose recreate it.
    environment["CLUSTERKIT_FINGERPRINT"] = _digest(own_files)
    return Service(name, own_files, environment, main["stop_timeout"])


def _digest(files: dict[str, str]) -> str:
    """Return a digest of ``files``, omitting those whose changes need no restart."""
    counted = sorted(
        item for item in files.items() if not item[0].endswith(("definitions.json", "memory.conf"))
    )
    return hashlib.sha256(repr(counted).encode()).hexdigest()


def cluster_files(cluster: Cluster, secrets: Secrets) -> dict[str, dict[str, Any]]:
    """Return the broker and result store connection settings for containers, by role (such as `worker`)."""
    one_broker = _with_one_broker(_by_name(cluster))
    return {
        role: clusterfiles.to_json(clusterfiles.cluster_file(one_broker, secrets, role))
        for role in ROLES_ON_HOSTS
    }


def _by_name(cluster: Cluster) -> Cluster:
    hosts = {
        name: host.model_copy(update={"address": cluster.internal_name(name)})
        for name, host in cluster.hosts.items()
    }
    return cluster.model_copy(update={"hosts": hosts})


def _with_one_broker(cluster: Cluster) -> Cluster:
    """Return a copy of ``cluster`` with a single broker address: a DNS name that resolves to all brokers.

    One URL per broker would not work: with a list of URLs, a Celery worker stalls when one broker is down.
    """
    brokers = Host(name="brokers", groups=("brokers",), address=cluster.internal_name("brokers"))
    return cluster.model_copy(
        update={
            "hosts": {**cluster.hosts, "brokers": brokers},
            "members": {**cluster.members, "brokers": ("brokers",)},
        }
    )


def write(project: Project, planned: list[Service], images: dict[str, str]) -> None:
    """Write each service's configuration files, and Compose's environment file.

    Containers run as other users, so the files are world-readable, but their parent directory has mode 0700.
    Containers mount directories rather than single files, so that they see a replaced file immediately.
    """
    project.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    for service in planned:
        folder = project.folder / service.name
        for name, content in service.files.items():
            _write(folder / name, content, _CONTAINER_FILE_MODE)
        _write(project.folder / f"{service.name}.env", _env_file(service.environment), _OWNER_FILE_MODE)
    _write(project.mounts_file, yaml.safe_dump(_mounts(project)), _OWNER_FILE_MODE)
    _write(project.environment_file, _env_file(_settings(project, planned, images)), _OWNER_FILE_MODE)


def _mounts(project: Project) -> dict[str, Any]:
    """Create the directories that worker nodes may write to. Return Compose settings that mount them."""
    cluster, services = project.cluster, {}
    for node in cluster.worker_nodes:
        folders = {path: cluster.state_dir / _DATA / path.lstrip("/") for path in cluster.writable_by(node)}
        for folder in folders.values():
            folder.mkdir(parents=True, exist_ok=True)
            folder.chmod(_SHARED_FOLDER_MODE)
        services[f"worker-{node.name}"] = {"volumes": [f"{here}:{path}" for path, here in folders.items()]}
    return {"services": services}


def _settings(project: Project, planned: list[Service], images: dict[str, str]) -> dict[str, str]:
    cluster = project.cluster
    stops: dict[str, int] = {}
    for service in planned:
        kind = _kind(service.name)
        stops[kind] = max(stops.get(kind, 0), service.stop_timeout)
    return {
        _FILES_VARIABLE: ":".join(map(str, [*project.files, project.mounts_file])),
        "PROJECT": project.name,
        "DOMAIN": cluster.internal_name("").lstrip("."),
        "FILES": str(project.folder),
        **{f"{name.upper()}_IMAGE": tag for name, tag in images.items()},
        **{f"{kind.upper()}_STOP": f"{seconds}s" for kind, seconds in stops.items()},
        **{f"{name.upper()}_PORT": str(port) for name, port in cluster.ports.model_dump().items()},
    }


def _kind(service: str) -> str:
    """Return the kind of a Compose service: `broker` for broker1, `worker` for worker-io."""
    return service.partition("-")[0].rstrip("0123456789")


def _env_file(values: dict[str, str]) -> str:
    for name, value in values.items():
        if set(value) & _UNQUOTABLE:
            raise BadInputError(
                f"{name}: {value!r} cannot be passed to Compose: remove its quotes, backslashes and newlines"
            )
    return "".join(f"{name}='{value}'\n" for name, value in values.items())


def _write(path: Path, content: str, mode: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_name(f"{path.name}.part")
    temporary.touch(mode=mode)
    temporary.write_text(content, encoding="utf-8")
    temporary.chmod(mode)
    temporary.rename(path)
