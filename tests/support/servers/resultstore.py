"""Runs real result store servers for unit tests, with clusterkit's users and ACLs."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import redis.exceptions
from celery import Celery

from clusterkit.ops.config import result_acl
from clusterkit.ops.inventory import loader
from clusterkit.ops.inventory.model import Producer
from clusterkit.runtime.contract.cluster_file import ClusterFile
from clusterkit.runtime.core.store import backend
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.servers import testservers
from tests.support.servers.ports import free_ports
from tests.support.servers.slowdisk import SlowDisk

ROOT = Path(__file__).parents[3]
PASSWORD = "a-password-for-all"
#: The ACL line of the default user, from the Ansible role's template.
DEFAULT_USER = (ROOT / "ansible/roles/valkey/templates/users.acl.j2").read_text().splitlines()[0]
ADDRESSES = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
#: As on a cluster. A Sentinel that stalls for 2 s notices no failure for 30 s, and then promotes no replica
#: that was cut off for ten times this long.
DOWN_AFTER_MS = 5_000

#: A cluster with a default producer, one that may also schedule, and three that may not read results.
CLUSTER = loader.load("local", ROOT).model_copy(
    update={
        "producers": (
            Producer(name="app"),
            Producer(name="owner", schedule=True),
            Producer(name="planner", results=False, schedule=True),
            Producer(name="blind", results=False, chords=True),
            Producer(name="sensor", results=False),
        )
    }
)


def program() -> str:
    """Return the path of the server that a local cluster runs."""
    return testservers.programs().valkey


def wait_until(what: str, condition: Callable[[], Any], timeout: float = WAIT_TIMEOUT, **options: Any) -> Any:
    """Like `eventually`, for a ``condition`` that queries a server which may not answer yet."""

    def holds() -> Any:
        try:
            return condition()
        except redis.exceptions.RedisError, OSError:
            return None

    return eventually(holds, what=what, within=timeout, **{"every": 0.05} | options)


@dataclass
class Store:
    """One server, or ``hosts`` with Sentinels. All of clusterkit's users share one password."""

    home: Path
    replicated: bool
    port: int = field(default_factory=lambda: free_ports(1)[0])
    sentinel_port: int = field(default_factory=lambda: free_ports(1)[0])
    processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    database: int = 0
    down_after_ms: int = DOWN_AFTER_MS
    hosts: int = len(ADDRESSES)
    #: With a disk, the servers flush each write to it, as on a cluster.
    disk: SlowDisk | None = None

    @property
    def addresses(self) -> tuple[str, ...]:
        return tuple(f"127.0.0.{number + 1}" for number in range(self.hosts if self.replicated else 1))

    def start(self) -> None:
        for address in self.addresses:
            self.start_server(address)
        for address in self.addresses if self.replicated else ():
            self.run(f"sentinel-{address}", address, self.sentinel_port, self.sentinel_settings(address))
        servers = self.processes.values()
        if self.replicated:
            wait_until("the master has replicas", lambda: self.replicas() == self.hosts - 1, needs=servers)
            wait_until("the Sentinels know each other", self.sentinels_complete, needs=servers)
        else:
            wait_until("the server answers", lambda: self.admin(self.addresses[0]).ping(), needs=servers)

    def start_server(self, address: str) -> None:
        settings = ["save ''", f"appendonly {'no' if self.replicated else 'yes'}"]
        if self.disk:
            settings += ["appendonly yes", "appendfsync always"]
        if self.replicated:
            settings += [
                f"replica-announce-ip {address}",
                "masteruser replication",
                f"masterauth {PASSWORD}",
                f"min-replicas-to-write {self.hosts // 2}",
                "min-replicas-max-lag 2",
                "repl-diskless-sync-delay 0",
            ]
            if address != ADDRESSES[0]:
                settings.append(f"replicaof {ADDRESSES[0]} {self.port}")
        self.run(address, address, self.port, settings)

    def sentinel_settings(self, address: str) -> list[str]:
        return [
            f"sentinel announce-ip {address}",
            f"sentinel monitor results {ADDRESSES[0]} {self.port} {self.hosts // 2 + 1}",
            *(f"sentinel known-replica results {other} {self.port}" for other in self.addresses[1:]),
            "sentinel auth-user results sentinel",
            f"sentinel auth-pass results {PASSWORD}",
            "sentinel sentinel-user sentinel",
            f"sentinel sentinel-pass {PASSWORD}",
            f"sentinel down-after-milliseconds results {self.down_after_ms}",
            "sentinel failover-timeout results 4000",
        ]

    def run(self, name: str, address: str, port: int, settings: list[str]) -> None:
        directory = self.home / name
        directory.mkdir(exist_ok=True)
        sentinel = name.startswith("sentinel")
        rules = [
            (user.role, user.sentinel if sentinel else user.rules)
            for user in result_acl.matrix(CLUSTER, self.database)
        ]
        users = [f"user {role} on >{PASSWORD} resetchannels -@all {rule}" for role, rule in rules if rule]
        (directory / "users.acl").write_text("\n".join([DEFAULT_USER, *users, ""]))
        configuration = directory / "server.conf"
        common = [f"bind {address}", f"port {port}", f"dir {directory}", f"aclfile {directory}/users.acl"]
        configuration.write_text("\n".join([*common, *settings, ""]))
        command = [program(), str(configuration), *(["--sentinel"] if sentinel else [])]
        environment = os.environ | (self.disk.environment if self.disk and not sentinel else {})
        with (directory / "log").open("wb") as log:
            self.processes[name] = subprocess.Popen(command, env=environment, stdout=log, stderr=log)

    def stop(self) -> None:
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.wait()

    def admin(self, address: str, port: int = 0, user: str = "operator", **more: Any) -> Any:
        options: dict[str, Any] = {
            "username": user,
            "password": PASSWORD,
            "socket_timeout": 60,
            "decode_responses": True,
            **more,
        }
        return redis.Redis(address, port or self.port, **options)

    def sentinels_complete(self) -> bool:
        found = [
            self.admin(address, self.sentinel_port).sentinel_sentinels("results")
            for address in self.addresses
        ]
        return all(len(others) == self.hosts - 1 for others in found)

    def master(self) -> str:
        sentinel: Any = self.admin(ADDRESSES[2], self.sentinel_port)
        return str(sentinel.sentinel_get_master_addr_by_name("results")[0])

    def replicas(self) -> int:
        info: Any = self.admin(self.master()).info("replication")
        return int(info["connected_slaves"])

    def file(self, role: str, password: str = PASSWORD) -> ClusterFile:
        scheme, port = ("sentinel", self.sentinel_port) if self.replicated else ("redis", self.port)
        return cluster_file(
            role,
            result_url=";".join(
                f"{scheme}://{role}:{password}@{a}:{port}/{self.database}" for a in self.addresses
            ),
            result_master="results" if self.replicated else "",
        )

    def app(self, role: str) -> Celery:
        """Return a Celery app for ``role``. The apps of one test share an in-memory broker."""
        app = Celery("unit", broker="memory://", set_as_current=False)
        app.conf.update(
            broker_transport_options={"polling_interval": 0.02},  # by default each task waits up to 1 s
            result_backend_always_retry=True,
            redbeat_key_prefix="clusterkit:redbeat:",
            redbeat_lock_timeout=30,
            beat_schedule={"sum": {"task": "add", "schedule": 1.0, "args": (1, 2)}},
        )
        backend.attach(app, self.file(role))
        app.task(name="add")(add)
        app.task(name="total")(total)
        return app


def add(first: int, second: int) -> int:
    return first + second


def total(numbers: list[int]) -> int:
    return sum(numbers)


def cluster_file(role: str = "producer", **more: Any) -> ClusterFile:
    given: dict[str, Any] = {
        "cluster": "unit",
        "role": role,
        "broker_url": "memory://",
        "result_url": f"redis://{role}:{PASSWORD}@127.0.0.1:1/0",
        "queues": ("default",),
        "default_queue": "default",
        "celery_app": "unit:app",
        **more,
    }
    return ClusterFile(**given)


@contextlib.contextmanager
def running(home: Path, *, replicated: bool, **options: Any) -> Iterator[Store]:
    """Run one server, or several with Sentinels, for the duration of the block. `Store` has the options."""
    store = Store(home, replicated, **options)
    try:
        store.start()
        yield store
    finally:
        store.stop()


@contextlib.contextmanager
def unwritable(admin: Any) -> Iterator[None]:
    """Make the server of the client ``admin`` answer writes with MISCONF, as it does when its disk is full.

    No disk is filled: a directory in the place of the snapshot file makes saving fail.
    """
    directory, name = (os.fsdecode(admin.config_get(setting)[setting]) for setting in ("dir", "dbfilename"))
    obstacle = Path(directory, name)
    obstacle.unlink(missing_ok=True)
    obstacle.mkdir()
    try:
        admin.config_set("save", "3600 1000000")
        admin.bgsave()
        wait_until("saving failed", lambda: admin.info("persistence")["rdb_last_bgsave_status"] == "err")
        yield
    finally:
        admin.config_set("save", "")
        obstacle.rmdir()
        admin.save()  # clears the error for the next test


@contextlib.contextmanager
def suspended(admin: Any) -> Iterator[None]:
    """Suspend the local server of the client ``admin``. Its connections stay open, and get no replies."""
    pid = admin.info("server")["process_id"]
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def error_count(admin: Any, reply: str) -> int:
    """Return how often a server has sent the error ``reply``, such as OOM."""
    found = admin.info("errorstats").get(f"errorstat_{reply}", {"count": 0})
    return int(found.removeprefix("count=") if isinstance(found, str) else found["count"])  # redis-py 5
