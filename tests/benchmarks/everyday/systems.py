"""Starts the systems that `everyday` compares: clusters of this and of another checkout, and stock Celery."""

from __future__ import annotations

import contextlib
import os
import secrets
import shlex
import shutil
import subprocess
import sys
import time
import xmlrpc.client
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

import psutil
import psycopg
import yaml
from supervisor.xmlrpc import SupervisorTransport

from clusterkit.runtime.contract.cluster_file import ClusterFile
from tests.benchmarks.processes import MeasureError, cpu_seconds, running
from tests.benchmarks.scene import ROOT
from tests.support.servers import testservers
from tests.support.servers.ports import free_ports
from tests.support.servers.postgres import VERSIONS, postgres
from tests.support.servers.slowdisk import SlowDisk

KIT, STOCK, OTHER = "clusterkit", "stock Celery", "other checkout"
#: The slots of a node whose tasks share a process.
_SLOTS: Final = 10
_APP: Final = Path(__file__).parent / "app"
#: The name of the cluster in each checkout.
_CLUSTER: Final = "everyday"
_START_TIMEOUT: Final = 120.0
#: The queue that no node consumes.
IDLE: Final = "idle"
#: A system is idle if it uses less than this share of a core for `_IDLE_FOR` seconds.
_IDLE, _IDLE_FOR, _IDLE_WITHIN = 0.25, 0.25, 60.0
_ENVIRONMENT: Final = {
    name: value
    for name, value in os.environ.items()
    if not name.startswith(("MAKE", "MFLAGS", "CLUSTER", "PYTHONPATH", "PYTHONDONTWRITE", "CELERY_"))
}

Groups = dict[str, list[psutil.Process]]


@dataclass(frozen=True)
class Setup:
    """The systems to start."""

    port_base: int
    against: Path | None = None
    """Another checkout to deploy."""
    stock: bool = True
    processes: int = 2
    """Of the prefork node."""
    disk: float = 0.0
    """Milliseconds to add to each flush of a cluster."""
    stores: int = 1
    """More than one are an existing store with replicas, because a local cluster has a single host."""
    rows: int = 0
    """Of the database. Without any, there is no database and no Django node."""
    pools: tuple[str, ...] = ()
    """Those that get a node and a queue of their name."""
    exports: bool = False
    """Whether a producer needs `celery.env`."""
    has_idle_queue: bool = False


@dataclass(frozen=True)
class System:
    """A running system, and the interpreter and variables of its producer."""

    name: str
    python: Path
    environment: dict[str, str]
    processes: Groups
    """By kind. The group `all` covers every process of the system, with the others' too."""
    exported: dict[str, str]
    """The variables of a producer without the library."""
    broker_url: str
    """With the right to purge a queue."""


@dataclass(frozen=True)
class _Shared:
    """What all systems have in common."""

    folder: Path
    setup: Setup
    disk: SlowDisk | None = None
    django: dict[str, str] = field(default_factory=dict)
    """The variables of the Django node. Empty if there is none."""
    database: list[psutil.Process] = field(default_factory=list)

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
def started(folder: Path, setup: Setup) -> Iterator[list[System]]:
    """Run all systems for the duration of the block."""
    if setup.disk and (os.geteuid() or not shutil.which("cc")):
        raise MeasureError("DISK needs root, for a mount namespace, and a C compiler")
    shutil.copytree(_APP, folder / "app", ignore=shutil.ignore_patterns("__pycache__"))
    (folder / "runs").touch()
    checkouts = {KIT: ROOT} | ({OTHER: setup.against} if setup.against else {})
    shared = _Shared(folder, setup, SlowDisk(folder) if setup.disk else None)
    with contextlib.ExitStack() as stack:
        if setup.rows:
            shared = stack.enter_context(_with_database(shared))
        clusters = []
        for number, (name, checkout) in enumerate(checkouts.items()):
            own = folder / str(number)
            url, stores = (
                stack.enter_context(_replicated_store(own, shared)) if setup.stores > 1 else ("", [])
            )
            inventory = _inventory(own / _CLUSTER, setup.port_base + 1_000 * number, shared, url)
            kept = ["--keep-servers"] if stores else []  # Ctrl-C has already stopped them
            stack.callback(_clusterkit, checkout, inventory, "cluster", "destroy", "--yes", *kept)
            clusters.append((name, checkout, inventory, stores))
        with ThreadPoolExecutor() as threads:
            kit, *others = threads.map(lambda cluster: _deploy(*cluster, shared=shared), clusters)
        if shared.disk:
            shared.disk.delay(setup.disk)
            stack.callback(shared.disk.delay, 0)
        yield [kit, *([stack.enter_context(_stock(kit, shared))] if setup.stock else []), *others]


@contextlib.contextmanager
def _with_database(shared: _Shared) -> Iterator[_Shared]:
    rows = shared.setup.rows
    if not VERSIONS.exists():
        raise MeasureError("the workload `django` needs PostgreSQL: apt-get install postgresql")
    with postgres(password="everyday") as server:
        with psycopg.connect(server.url, autocommit=True) as admin:
            admin.execute("CREATE TABLE everyday_item (id integer PRIMARY KEY, value integer)")
            admin.execute(f"INSERT INTO everyday_item SELECT n, n + 1 FROM generate_series(0, {rows}) n")
        variables = {"EVERYDAY_DATABASE_PORT": str(server.port)}
        yield replace(shared, django=variables, database=[psutil.Process(server.pid)])


def _inventory(directory: Path, port_base: int, shared: _Shared, store_url: str) -> Path:
    processes = shared.setup.processes
    settings: dict[str, Any] = {
        "celery_app": "everydayapp:app",
        "app_source": str(shared.folder / "app"),
        "service_backend": "supervisor",
        "port_base": port_base,
        "environment": shared.variables,
        "queues": {"default": {}, "django": {}},
        "worker_nodes": [
            {"name": name, "queues": [name], "concurrency": processes, "environment": variables}
            for name, variables in shared.nodes.items()
        ],
    }
    if not shared.django:
        settings["worker_nodes"] = [
            {"name": "default", "queues": ["default", "django"], "concurrency": processes}
        ]
    if shared.setup.has_idle_queue:
        settings["queues"][IDLE] = {}
        settings["worker_nodes"][0]["queues"].append(IDLE)
    for pool in shared.setup.pools:
        settings["queues"][pool] = {}
        settings["worker_nodes"].append(
            {"name": pool, "queues": [pool], "pool": pool, "concurrency": _slots(pool)}
        )
    (directory / "group_vars").mkdir(parents=True)
    hosts = yaml.safe_load((ROOT / "deploy/clusters/local/hosts.yml").read_text(encoding="utf-8"))
    if store_url:
        del hosts["all"]["children"]["results"]
        settings["result_url"] = {"file": "secrets.yml"}
        (directory / "secrets.yml").touch(0o600)
        (directory / "secrets.yml").write_text(yaml.safe_dump({"result_url": store_url}), encoding="utf-8")
    (directory / "hosts.yml").write_text(yaml.safe_dump(hosts), encoding="utf-8")
    (directory / "group_vars" / "all.yml").write_text(yaml.safe_dump(settings), encoding="utf-8")
    return directory


def _slots(pool: str) -> int:
    return 1 if pool == "solo" else _SLOTS


@contextlib.contextmanager
def _replicated_store(folder: Path, shared: _Shared) -> Iterator[tuple[str, list[psutil.Process]]]:
    """Run a master and its replicas, which flush as a cluster's own do. Yield its URL and the servers."""
    ports, password = free_ports(shared.setup.stores), secrets.token_hex(16)
    commands = []
    for port in ports:
        (directory := folder / f"store-{port}").mkdir(parents=True)
        settings = {"bind": "127.0.0.1", "port": port, "dir": directory, "save": ""}
        settings |= {"appendonly": "yes", "appendfsync": "always", "repl-diskless-sync-delay": 0}
        settings |= {"requirepass": password, "masterauth": password}
        options = [word for name, value in settings.items() for word in (f"--{name}", str(value))]
        master = ["--replicaof", "127.0.0.1", str(ports[0])] if port != ports[0] else []
        commands.append([testservers.programs().valkey, *options, *master])
    environment = _ENVIRONMENT | (shared.disk.environment if shared.disk else {})
    with running(commands, [environment] * len(ports), folder / "stores.log") as servers:
        _wait_for(folder / "stores.log", "Synchronization with replica", len(ports) - 1)
        yield f"redis://:{password}@127.0.0.1:{ports[0]}/0", servers


def _clusterkit(checkout: Path, inventory: Path, *words: str, disk: SlowDisk | None = None) -> None:
    command = [str(checkout / "clusterkit"), *words, "--cluster", str(inventory)]
    command = disk.command(command) if disk else command
    done = subprocess.run(
        command, cwd=checkout, env=_ENVIRONMENT, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise MeasureError(f"{' '.join(command)} failed:\n{done.stdout}\n{done.stderr}")


def _deploy(
    name: str, checkout: Path, inventory: Path, stores: list[psutil.Process], *, shared: _Shared
) -> System:
    _clusterkit(checkout, inventory, "cluster", "up", disk=shared.disk)
    if shared.setup.has_idle_queue:
        _clusterkit(checkout, inventory, "queue", "pause", IDLE, "--reason=a benchmark")
    home = checkout / ".cluster" / _CLUSTER
    transport = SupervisorTransport(None, None, f"unix://{home / 'supervisor' / 'supervisor.sock'}")
    supervisor: Any = xmlrpc.client.ServerProxy("http://localhost", transport).supervisor
    services = {
        process["name"]: psutil.Process(process["pid"])
        for process in supervisor.getAllProcessInfo()
        if process["pid"]
    }
    processes = {
        "all": [psutil.Process(supervisor.getPID()), *stores, *shared.database],
        "RabbitMQ": [services["rabbitmq"]],
        "Valkey": stores or [services["valkey"]],
        "workers": [process for service, process in services.items() if service.startswith("worker-")],
        "Flower": [services["flower"]],
        "PostgreSQL": shared.database,
    }
    transport.close()
    if shared.disk and not all(map(shared.disk.serves, [*processes["RabbitMQ"], *processes["Valkey"]])):
        raise MeasureError(
            f"the servers of {checkout} are not on the slow disk; destroy its cluster {_CLUSTER}"
        )
    submit = [str(checkout / ".venv/bin/clusterkit"), "submit", "--cluster", str(inventory), "--no-wait"]
    variables = {"CLUSTERKIT_CONFIG": str(home / "client.json"), "EVERYDAY_COMMAND": shlex.join(submit)}
    exported = _export(checkout, inventory, shared) if shared.setup.exports else {}
    python = home / "releases" / "current" / "venv" / "bin" / "python"
    broker_url = ClusterFile.load(str(home / "operator.json")).broker_url
    return System(name, python, shared.environment | variables, processes, exported, broker_url)


def _export(checkout: Path, inventory: Path, shared: _Shared) -> dict[str, str]:
    folder = inventory.parent / "export"
    _clusterkit(checkout, inventory, "producer", "export", "client", str(folder))
    lines = (folder / "celery.env").read_text(encoding="utf-8").splitlines()
    exported = dict(line.split("=", 1) for line in lines)
    path = os.pathsep.join([shared.environment["PYTHONPATH"], exported["PYTHONPATH"]])
    return shared.environment | exported | {"PYTHONPATH": path}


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
    worker = [str(kit.python), *celery, "worker", "--task-events", "--loglevel", "INFO"]
    worker += ["--concurrency", str(shared.setup.processes)]
    environment["EVERYDAY_COMMAND"] = shlex.join([str(kit.python), *celery, "call"])
    commands = [[*worker, "--queues", name, "--hostname", f"{name}@stock"] for name in shared.nodes]
    environments = [environment | variables for variables in shared.nodes.values()]
    for pool in shared.setup.pools:
        options = ["--pool", "threads" if pool == "asyncio" else pool, "--concurrency", str(_slots(pool))]
        commands.append([*worker, *options, "--queues", pool, "--hostname", f"{pool}@stock"])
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
            yield System(
                STOCK, kit.python, environment, processes, environment, environment["EVERYDAY_VALKEY"]
            )


def _wait_for(log: Path, text: str, times: int) -> None:
    deadline = time.monotonic() + _START_TIMEOUT
    while (written := log.read_text(errors="replace")).count(text) < times:
        if time.monotonic() > deadline:
            raise MeasureError(f"a process did not start; {log.name} lacks {text!r}:\n{written[-3_000:]}")
        time.sleep(0.2)


def wait_until_idle(system: System, *, is_done: bool) -> None:
    """Wait for the work that outlasts the tasks, such as Flower's backlog of events."""
    if is_done:
        time.sleep(1)  # the history's recorder is idle between its polls
    deadline, before = time.monotonic() + _IDLE_WITHIN, cpu_seconds(system.processes["all"])
    while time.monotonic() < deadline:
        time.sleep(_IDLE_FOR)
        now = cpu_seconds(system.processes["all"])
        if now - before < _IDLE * _IDLE_FOR:
            return
        before = now
