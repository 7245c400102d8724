"""The role's start script, with real servers whose files a power cut or a failing disk has damaged."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import redis

from clusterkit.ops.config import result_acl
from clusterkit.ops.config.roles import shapes, valkey
from clusterkit.ops.health.models import ServiceStatus
from clusterkit.ops.health.stores import find_damage
from clusterkit.ops.remote.outcomes import Outcome, Task
from clusterkit.runtime.monitor import catalogue
from clusterkit.runtime.monitor.catalogue.store_servers import Stores
from clusterkit.runtime.monitor.store_election import Phase, Store
from tests.support.servers import resultstore
from tests.support.servers.ports import free_ports
from tests.support.servers.resultstore import ADDRESSES, PASSWORD, wait_until

#: More zeros than a block, as after a large write.
UNWRITTEN = bytes(5_000)


@dataclass
class Server:
    """A server in ``directory``, with the role's files. ``master`` is None if the store has no replicas."""

    directory: Path
    address: str = ADDRESSES[0]
    port: int = field(default_factory=lambda: free_ports(1)[0])
    master: str | None = None

    def __post_init__(self) -> None:
        users = {acl.role: acl.rules for acl in result_acl.matrix(resultstore.CLUSTER)}
        variables = {
            "directory": str(self.directory),
            "address": self.address,
            "ports": {"results": self.port},
            "tls": False,
            "replicated": self.master is not None,
            "replica_buffer": 64,
            "confirming_replicas": 1,
            "passwords": dict.fromkeys(users, PASSWORD),
            "programs": [resultstore.program()],
            "python": sys.executable,
        }
        texts = {
            "settings.conf": shapes.render("valkey", "valkey.conf.j2", **variables),
            "start.sh": shapes.render("valkey", "start.sh.j2", **variables),
            "trim_aof.py": shapes.static_file("valkey", "trim_aof.py"),
            "memory.conf": "",
            "users.acl": "\n".join(
                [resultstore.DEFAULT_USER, *(f"user {name} on >{PASSWORD} {users[name]}" for name in users)]
            ),
        }
        options = {"address": self.address, "addresses": ADDRESSES[:2], "port": self.port, "tls": False}
        options |= {"sentinel_port": free_ports(1)[0] if self.master else 0, "master_name": "results"}
        texts["watchdog.json"] = json.dumps(options | {"master_wait": 0, "password": PASSWORD})
        texts |= {name: shapes.static_file("valkey", name) for name in valkey.WATCHDOG_FILES}
        if self.master not in {None, self.address}:
            texts["valkey.conf"] = f"replicaof {self.master} {self.port}\n"
        self.directory.mkdir(exist_ok=True)
        for name, text in texts.items():
            (self.directory / name).write_text(text)

    @property
    def command(self) -> list[str]:
        return ["/bin/sh", str(self.directory / "start.sh"), "server"]

    @property
    def file(self) -> Path:
        """The file that the server appends to."""
        return max(self.directory.glob("appendonlydir/*.incr.aof"))

    @contextlib.contextmanager
    def running(self) -> Iterator[Any]:
        """Yield a client of the server, and kill the server after the block."""
        client = redis.Redis(self.address, self.port, username="operator", password=PASSWORD)
        with (
            (self.directory / "log").open("w") as log,
            subprocess.Popen(self.command, stdout=log, stderr=log) as process,
        ):
            try:
                wait_until("the server answers", client.ping, needs=[process])
                yield client
            finally:
                process.kill()

    def refusal(self) -> str:
        """Return the log of a start that fails."""
        with (self.directory / "log").open("w") as log:  # the watchdog would keep a pipe open
            done = subprocess.run(self.command, stdout=log, stderr=log, timeout=60, check=False)
        assert done.returncode == 1
        return (self.directory / "log").read_text()


@pytest.fixture
def server(tmp_path: Path) -> Server:
    """A stopped server with 100 keys, whose values end in zero bytes."""
    server = Server(tmp_path)
    with server.running() as client:
        assert client.config_get("appendfsync") == {"appendfsync": "always"}
        for number in range(100):
            client.pipeline().set(number, b"value\r\n\0\0").expire(number, 3_600).execute()
    (tmp_path / "appendonlydir/checksums").unlink(missing_ok=True)  # so that no damage is marked
    return server


@pytest.mark.parametrize(
    "incomplete",
    [
        b"",
        b"*3\r",
        b"*3\r\n$3\r\nSET\r\n$3\r\nnew\r\n$4",
        b"*3\r\n$3\r\nSET\r\n$3\r\nnew\r\n$40\r\nhalf of it",
        b"*1\r\n$5\r\nMULTI\r\n*3\r\n$3\r\nSET\r\n$3\r\nnew\r\n$1\r\n1\r\n",
    ],
    ids=["idle", "count", "length", "value", "transaction"],
)
def test_starts_after_trimming_an_unwritten_end_and_keeps_that_end(server: Server, incomplete: bytes) -> None:
    complete = server.file.read_bytes()
    server.file.write_bytes(complete + incomplete + UNWRITTEN)
    with server.running() as client:
        assert (client.dbsize(), client.get(99)) == (100, b"value\r\n\0\0")
    (kept,) = server.directory.glob("trimmed-*.aof")
    assert kept.read_bytes() == incomplete + UNWRITTEN
    assert server.file.read_bytes() == complete
    assert f"bytes to {kept}" in (server.directory / "log").read_text()


def problems_with(log: str) -> list[str]:
    """Return the status's problems with damaged files, for a restarting store with this ``log``."""
    cluster = resultstore.CLUSTER
    (host,) = cluster.hosts
    stores = Stores({host: Store(ADDRESSES[0], Phase.SILENT)})
    outcome = Outcome({Task.READ_LOGS: {host: {"logs": [{"lines": log.splitlines()}]}}}, [])
    damage = find_damage(
        cluster, stores, [ServiceStatus(host, "valkey", "backoff", 0, 0)], lambda *_: outcome
    )
    return [str(problem) for problem in catalogue.diagnose(catalogue.Facts(stores, damage))]


@pytest.mark.parametrize(
    ("pattern", "end", "named"),
    [
        ("*.incr.aof", b"", "appendonly.aof.1.incr.aof"),
        ("*.incr.aof", UNWRITTEN, "appendonly.aof.1.incr.aof"),
        ("*.base.rdb", b"", "RDB CRC error"),
        ("*.manifest", b"", "MANIFEST"),
    ],
    ids=["commands", "commands-and-unwritten-end", "snapshot", "manifest"],
)
def test_a_file_with_damage_in_its_middle_is_left_as_it_is_and_named(
    server: Server, pattern: str, end: bytes, named: str
) -> None:
    served = (server.directory / "log").read_text()
    (file,) = server.directory.glob(f"appendonlydir/{pattern}")
    intact = file.read_bytes()
    middle, length = len(intact) // 2, len(intact) // 4
    damaged = intact[:middle] + bytes(length) + intact[middle + length :] + end
    if file.suffix == ".rdb":  # only its checksum, which the server refuses in an orderly way
        damaged = intact[:-8] + b"12345678"
    file.write_bytes(damaged)
    log = server.refusal()
    assert file.read_bytes() == damaged
    assert not list(server.directory.glob("trimmed-*"))
    (problem,) = problems_with(served + log)
    assert named in problem
    assert problems_with(log + served) == [], "it has been repaired since"


@pytest.mark.parametrize("master", [None, ADDRESSES[0]], ids=["single", "replicated"])
def test_a_store_refuses_a_corrupted_value_but_not_a_trimmed_end(tmp_path: Path, master: str | None) -> None:
    server, checksums = Server(tmp_path, master=master), tmp_path / "appendonlydir/checksums"

    def is_covered() -> bool:
        files = json.loads(zlib.decompress(checksums.read_bytes())) if checksums.exists() else {}
        return files.get(server.file.name, [0])[0] == server.file.stat().st_size

    def write(*numbers: int) -> None:
        with server.running() as client:
            client.config_set("min-replicas-to-write", 0)
            for number in numbers:
                client.set(number, f"value {number} ".ljust(200_000))
                wait_until("the checksums cover the file", is_covered)

    write(0, 1, 2)
    server.file.write_bytes(server.file.read_bytes()[:-100] + UNWRITTEN)
    write(3, 4)
    intact = server.file.read_bytes()
    server.file.write_bytes(intact.replace(b"value 3", b"value 8"))
    for _ in range(2):  # also once the checksums are gone
        assert problems_with(server.refusal())
    damage = server.file.read_bytes().index(b"?")
    assert intact.index(b"value 0") < damage < intact.index(b"value 3")
    os.truncate(server.file, damage)  # as `repair` does
    with server.running() as client:
        assert client.keys() == [b"0"]
    write(5, 6)
    server.file.write_bytes(server.file.read_bytes().replace(b"\r\nvalue 6", b"\0\0value 6"))
    assert problems_with(server.refusal())
    os.truncate(server.file, server.file.read_bytes().index(b"?"))
    with server.running() as client:
        assert sorted(client.keys()) == [b"0", b"5"], "a malformed command costs no earlier one"


def test_does_not_start_empty_without_its_manifest(server: Server) -> None:
    (server.directory / "appendonlydir/appendonly.aof.manifest").unlink()
    (problem,) = problems_with(server.refusal())
    assert "appendonly.aof.manifest is missing" in problem


def test_a_restarted_replica_cannot_be_promoted_until_it_has_the_masters_data(tmp_path: Path) -> None:
    master = Server(tmp_path / "master", master=ADDRESSES[0])
    replica = Server(tmp_path / "replica", ADDRESSES[1], master.port, master.address)

    def priority(client: Any) -> int:
        return int(client.config_get("replica-priority")["replica-priority"])

    def calls(client: Any, command: str) -> int:
        return int(client.info("commandstats").get(f"cmdstat_{command}", {"calls": 0})["calls"])

    def start_replica_before_master() -> None:
        with replica.running() as follower:
            wait_until("the watchdog has asked twice", lambda: calls(follower, "client|setname") >= 2)
            assert priority(follower) == 0
            with master.running() as leader:
                wait_until("both can be promoted", lambda: priority(follower) == priority(leader) == 100)
                follower.config_rewrite()  # as Sentinel does

    start_replica_before_master()
    start_replica_before_master()
