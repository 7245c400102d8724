"""Derive the processes of `clusterkit dev` from the services that a deployment would install."""

import contextlib
import os
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Final
lazy from collections.abc import Mapping, Sequence

from clusterkit.ops.build import plain_folder
from clusterkit.ops.config.roles import release, scheduler, worker
from clusterkit.ops.config.roles.app import RUN, App
from clusterkit.ops.dev.launcher import ENTRY_POINT
from clusterkit.ops.inventory import env_files
from clusterkit.ops.inventory.app_variables import RESERVED_VARIABLES
from clusterkit.runtime.core.config import app_setup
from clusterkit.runtime.release import environment
from clusterkit.runtime.util import capacity
lazy from clusterkit.ops.config.roles import shapes
lazy from clusterkit.ops.dev.source import Source
lazy from clusterkit.ops.inventory.model import Cluster

#: The name of the process that imports the app before each restart.
CHECK: Final = "import"


@dataclass(frozen=True)
class Service:
    """The command and environment with which `clusterkit dev` runs a service from the app's source folder.

    ``arguments`` is the command line for `launcher.py`. ``stop_timeout`` is in seconds.
    """

    name: str
    python: Path
    arguments: tuple[str, ...]
    environment: Mapping[str, str]
    directory: Path
    log: Path
    stop_timeout: float

    @property
    def is_worker(self) -> bool:
        """Whether the service is a worker node."""
        return self.name.startswith("worker-")


def extras(cluster: Cluster) -> list[str]:
    """Return the extras of the runtime library that the cluster's services need."""
    pools = {node.pool for node in cluster.worker_nodes if not node.external} & {"gevent", "eventlet"}
    return ["scheduler", *sorted(pools), *(["traces"] if cluster.traces else [])]


def of(app: App, source: Source, prefix: Path, additions: Sequence[Path]) -> list[Service]:
    """Write the services' files. Return the service `CHECK`, the worker nodes, and then any scheduler.

    They run in the Python environment ``prefix``, with ``source`` and ``additions`` first on the path.
    """
    cluster = app.cluster
    cores = dict.fromkeys(cluster.hosts, capacity.cores_of(Path("/")))
    sets = [
        entry["service_set"]
        for role in (worker.entries(app, cores), scheduler.entries(app))
        for entry in role.values()
    ]
    file: shapes.File = {"path": f"{cluster.home}/worker/import.json", "content": release.import_file(app)}
    check = app.service(CHECK, "", file, {"CLUSTERKIT_SERVICE": CHECK})
    for directory in (cluster.home, cluster.home / "log"):
        directory.mkdir(mode=0o700, exist_ok=True)
    for entry in (entry for each in sets for entry in each["directories"]):
        Path(entry["path"]).mkdir(int(entry.get("mode", "0700"), 8), parents=True, exist_ok=True)
    files = [file, *(file for each in sets for file in each["files"])]
    moved = {file["path"]: _write(cluster, file) for file in files}

    base = _base_variables(cluster, source)

    def service(shape: shapes.Service) -> Service:
        name = shape["name"]
        variables = base | {key: moved.get(value, value) for key, value in shape["environment"].items()}
        variables |= environment.with_files(app.environment.of(name))
        variables["PYTHONPATH"] = os.pathsep.join(map(str, (*_import_roots(source), *additions)))
        return Service(
            name,
            prefix / "bin" / "python",
            ("check", cluster.celery_app, str(source.folder)) if name == CHECK else _arguments(app, shape),
            variables,
            Path(shape["working_directory"]),
            cluster.home / "log" / ("dev-import.log" if name == CHECK else f"{name}.log"),
            shape.get("stop_timeout", 0),
        )

    return [service(shape) for shape in (check, *(shape for each in sets for shape in each["services"]))]


def _write(cluster: Cluster, file: shapes.File) -> str:
    """Write ``file`` to a folder of its own, because the deployed release keeps its copy. Return the path."""
    path = cluster.state_dir / "dev" / Path(file["path"]).relative_to(cluster.home)
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not path.exists() or path.read_text(encoding="utf-8") != file["content"]:
        path.touch(0o600)
        path.write_text(file["content"], encoding="utf-8")
    return str(path)


def _base_variables(cluster: Cluster, source: Source) -> dict[str, str]:
    """Return the variables of `.env` and the shell, which those of the inventory override."""
    found: dict[str, str] = {}
    # The app would look for the file in the working directory, which a service does not share.
    for file in filter(Path.is_file, [*env_files.of_workspace(source.folder), source.folder / ".env"]):
        with contextlib.suppress(ValueError):  # it may be meant for another tool
            found |= env_files.read(file, found)
    found |= os.environ
    variables = {name: value for name, value in found.items() if not RESERVED_VARIABLES.fullmatch(name)}
    variables.pop("CELERY_LOADER", None)  # the shell may have read a producer's `celery.env`
    if variables.get("PYTHONBREAKPOINT") != "0":  # another debugger would have no terminal
        variables.pop("PYTHONBREAKPOINT", None)
    variables[app_setup.VARIABLE] = cluster.app_setup
    if cluster.working_directory == "app" and not plain_folder.is_package(source.folder):
        variables[app_setup.SOURCE_VARIABLE] = str(source.folder)
    return variables


def _import_roots(source: Source) -> list[Path]:
    """Return the source's folders for Python's path. The app's module may be beside `src/`."""
    root = source.import_root
    return [root, root / "src"] if (root / "src").is_dir() and plain_folder.is_package(root) else [root]


def _arguments(app: App, shape: shapes.Service) -> tuple[str, ...]:
    """Return Celery's command. `clusterkit-worker run` would discard the launcher's preloaded modules."""
    options = shlex.split(shape["command"].rpartition(f"{app.programs}/{RUN}")[2])
    return ("celery", "--app", ENTRY_POINT, "beat" if shape["name"] == "scheduler" else "worker", *options)
