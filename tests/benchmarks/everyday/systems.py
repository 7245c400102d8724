"""Starts the systems that `everyday` compares: clusters of this and of another checkout, and stock Celery."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import sys
import time
import xmlrpc.client
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import psutil
import psycopg
import yaml
from supervisor.xmlrpc import SupervisorTransport

from tests.benchmarks.processes import MeasureError, running
from tests.benchmarks.scene import ROOT
from tests.support.servers.ports import free_ports
from tests.support.servers.postgres import VERSIONS, postgres

KIT, STOCK, OTHER = "clusterkit", "stock Celery", "other checkout"
#: A pool, and the name of its node and its queue.
GEVENT: Final = "gevent"
_GREENLETS: Final = 10
_APP: Final = Path(__file__).parent / "app"
#: The name of the cluster in each checkout.
_CLUSTER: Final = "everyday"
_START_TIMEOUT: Final = 120.0
_ENVIRONMENT: Final = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith(("MAKE", "MFLAGS", "CLUSTER", "PYTHONPATH", "PYTHONDONTWRITE", "CELERY_"))
}

Groups = dict[str, list[psutil.Process]]


@dataclass(frozen=True)
class System:
    """A running system, and the interpreter and variables of its producer."""

    name: str
    python: Path
    environment: dict[str, str]
    processes: Groups
    """By kind. The group `all` covers every process of the system, with the others' too."""


@dataclass(frozen=True)
class _Shared:
    """What all systems have in common."""

    folder: Path
    django: dict[str, str]
    """The variables of the Django node. Empty if there is none."""
    database: list[psutil.Process]
    has_gevent: bool = False

    @property
    def variables(self) -> dict[str, str]:
        return {"EVERYDAY_RUNS": str(self.folder / "runs")}

    @property
    def environment(self) -> dict[str, str]:
        return _ENVIRONMENT | self.variables | {"PYTHONPATH": str(self.folder / "app")}

    @property
    def nodes(self) -> dict[str, dict[str, str]]:
        """The variables of each worker node. Django's signal receivers must not slow the other tasks."""
        return {"default": {}} | ({"django": self.django} if self.django else {})


@contextlib.contextmanager
def started(  # noqa: PLR0913
    folder: Path, against: Path | None, port_base: int, rows: int, *, stock: bool = True, gevent: bool = False
) -> Iterator[list[System]]:
    """Run all systems for the duration of the block. With ``rows``, they have a database with that many."""
    shutil.copytree(_APP, folder / "app", ignore=shutil.ignore_patterns("__pycache__"))
    (folder / "runs").touch()
    checkouts = {KIT: ROOT} | ({OTHER: against} if against else {})
    with contextlib.ExitStack() as stack:
        shared = stack.enter_context(_with_database(folder, rows)) if rows else _Shared(folder, {}, [])
        shared = replace(shared, has_gevent=gevent)
        inventories = [
            _inventory(folder / str(number) / _CLUSTER, checkout, port_base + 1_000 * number, shared)
            for number, checkout in enumerate(checkouts.values())
        ]
        for checkout, inventory in zip(checkouts.values(), inventories, strict=True):
            stack.callback(_clusterkit, checkout, inventory, "destroy", "--yes")
        with ThreadPoolExecutor() as threads:
            list(threads.map(_clusterkit, checkouts.values(), inventories, ["up"] * len(inventories)))
        kit, *others = (_deployed(name, checkout, shared) for name, checkout in checkouts.items())
        yield [kit, *([stack.enter_context(_stock(kit, shared))] if stock else []), *others]


@contextlib.contextmanager
def _with_database(folder: Path, rows: int) -> Iterator[_Shared]:
    if not VERSIONS.exists():
        raise MeasureError("the workload `django` needs PostgreSQL: apt-get install postgresql")
    with postgres(password="everyday") as server:
        with psycopg.connect(server.url, autocommit=True) as admin:
            admin.execute("CREATE TABLE everyday_item (id integer PRIMARY KEY, value integer)")
            admin.execute(f"INSERT INTO everyday_item SELECT n, n + 1 FROM generate_series(0, {rows}) n")
        yield _Shared(folder, {"EVERYDAY_DATABASE_PORT": str(server.port)}, [psutil.Process(server.pid)])


def _inventory(directory: Path, checkout: Path, port_base: int, shared: _Shared) -> Path:
    settings: dict[str, Any] = {
        "celery_app": "everydayapp:app",
        "app_source": str(shared.folder / "app"),
        "service_backend": "supervisor",
        "port_base": port_base,
        "environment": shared.variables,
        "queues": {"default": {}, "django": {}},
        "worker_nodes": [
            {"name": name, "queues": [name], "concurrency": 2, "environment": variables}
            for name, variables in shared.nodes.items()
        ],
    }
    if not shared.django:
        settings["worker_nodes"] = [{"name": "default", "queues": ["default", "django"], "concurrency": 2}]
    if shared.has_gevent:
        settings["queues"][GEVENT] = {}
        settings["worker_nodes"].append(
            {"name": GEVENT, "queues": [GEVENT], "pool": GEVENT, "concurrency": _GREENLETS}
        )
    (directory / "group_vars").mkdir(parents=True)
    (directory / "group_vars" / "all.yml").write_text(yaml.safe_dump(settings), encoding="utf-8")
    shutil.copy(ROOT / "deploy" / "clusters" / "local" / "hosts.yml", directory)
    return directory


def _clusterkit(checkout: Path, inventory: Path, *words: str) -> None:
    command = [str(checkout / "clusterkit"), "cluster", *words, "--cluster", str(inventory)]
    done = subprocess.run(
        command, cwd=checkout, env=_ENVIRONMENT, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise MeasureError(f"{' '.join(command)} failed:\n{done.stdout}\n{done.stderr}")


def _deployed(name: str, checkout: Path, shared: _Shared) -> System:
    home = checkout / ".cluster" / _CLUSTER
    transport = SupervisorTransport(None, None, f"unix://{home / 'supervisor' / 'supervisor.sock'}")
    supervisor: Any = xmlrpc.client.ServerProxy("http://localhost", transport).supervisor
    services = {
        process["name"]: psutil.Process(process["pid"])
        for process in supervisor.getAllProcessInfo()
        if process["pid"]
    }
    processes = {
        "all": [psutil.Process(supervisor.getPID()), *shared.database],
        "RabbitMQ": [services["rabbitmq"]],
        "Valkey": [services["valkey"]],
        "workers": [process for service, process in services.items() if service.startswith("worker-")],
        "Flower": [services["flower"]],
        "PostgreSQL": shared.database,
    }
    transport.close()
    environment = shared.environment | {"CLUSTERKIT_CONFIG": str(home / "client.json")}
    return System(name, home / "releases" / "current" / "venv" / "bin" / "python", environment, processes)


@contextlib.contextmanager
def _stock(kit: System, shared: _Shared) -> Iterator[System]:
    """Run Celery with the packages and the Valkey program of ``kit``, and with task events and log lines."""
    store_port, flower_port = free_ports(2)
    log = shared.folder / "stock.log"
    environment = shared.environment | {"EVERYDAY_VALKEY": f"redis://127.0.0.1:{store_port}/0"}
    server = [
        kit.processes["Valkey"][0].exe(),
        "--bind",
        "127.0.0.1",
        "--port",
        str(store_port),
        "--save",
        "",
    ]
    celery = ["-m", "celery", "--app", "everydayapp:app"]
    worker = [str(kit.python), *celery, "worker", "--concurrency", "2", "--task-events", "--loglevel", "INFO"]
    commands = [[*worker, "--queues", name, "--hostname", f"{name}@stock"] for name in shared.nodes]
    environments = [environment | variables for variables in shared.nodes.values()]
    if shared.has_gevent:
        pool = ["--pool", GEVENT, "--concurrency", str(_GREENLETS)]
        commands.append([*worker, *pool, "--queues", GEVENT, "--hostname", f"{GEVENT}@stock"])
        environments.append(environment)
    commands.append([sys.executable, *celery, "flower", "--address=127.0.0.1", f"--port={flower_port}"])
    commands[-1].append("--basic-auth=stock:stock")  # its API needs a login
    environments.append(environment)
    with running([server], [environment], log) as valkey:
        _wait_for(log, "Ready to accept connections", 1)
        with running(commands, environments, log) as (*workers, flower):
            _wait_for(log, "@stock ready.", len(workers))
            _wait_for(log, "Visit me at", 1)
            processes = {
                "all": [*valkey, *workers, flower, *shared.database],
                "RabbitMQ": [],
                "Valkey": valkey,
                "workers": workers,
                "Flower": [flower],
                "PostgreSQL": shared.database,
            }
            yield System(STOCK, kit.python, environment, processes)


def _wait_for(log: Path, text: str, times: int) -> None:
    deadline = time.monotonic() + _START_TIMEOUT
    while (written := log.read_text(errors="replace")).count(text) < times:
        if time.monotonic() > deadline:
            raise MeasureError(f"stock Celery did not start; its log lacks {text!r}:\n{written[-3_000:]}")
        time.sleep(0.2)
