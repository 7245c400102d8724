"""Keep the position of a replicated store in its data, and decide when Sentinel may promote this server.

A restart loses the replication offset, so Sentinel could promote a server that lacks confirmed writes. A
server therefore starts with `replica-priority 0`. The watchdog raises that once the server replicates and has
that data on disk, or once the master is lost and `store_election` proves that no confirmed write is missing.

start.sh runs this script in the server's directory: once before the server starts, and then with the
server's process ID, until that process ends.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import signal
import socket
import ssl
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import resp
import store_election
import trim_aof
from store_election import MARK, PROMOTABLE, Phase, Position, RefusedError, Sentinel, Store

if TYPE_CHECKING:
    from collections.abc import Iterator

#: Seconds between two marks, and to wait for a connection or a reply.
_INTERVAL, _TIMEOUT = 1.0, 2.0
_SETTINGS = Path("valkey.conf")


@dataclass(frozen=True)
class Options:
    """The content of watchdog.json. ``master_wait`` is in seconds."""

    address: str
    addresses: list[str]
    port: int
    sentinel_port: int
    master_name: str
    password: str
    tls: bool
    master_wait: float


class Connection:
    """A connection to a server or a Sentinel. It opens on first use, and again after an error."""

    def __init__(self, address: str, port: int, options: Options) -> None:
        self._address, self._port, self._options = address, port, options
        self._stream: Any = None

    def __call__(self, *words: object) -> Any:
        """Send a command, and return its reply (see `store_election.Execute`)."""
        try:
            if self._stream is None:
                self._open()
                self._send("AUTH", store_election.USER, self._options.password)
            return self._send(*words)
        except (resp.ReplyError, ssl.SSLError) as error:
            self._close()
            raise RefusedError(f"{self._address}:{self._port}: {error}") from error
        except OSError:
            self._close()
            raise

    def _open(self) -> None:
        context = ssl.create_default_context(cafile="tls/ca.pem") if self._options.tls else None
        with socket.create_connection((self._address, self._port), _TIMEOUT) as plain:
            connection = context.wrap_socket(plain, server_hostname=self._address) if context else plain
            with connection:  # the stream keeps the socket open
                self._stream = connection.makefile("rwb")

    def _send(self, *words: object) -> Any:
        self._stream.write(resp.command(*map(str, words)))
        self._stream.flush()
        return resp.reply(self._stream)

    def _close(self) -> None:
        stream, self._stream = self._stream, None
        if stream:
            with contextlib.suppress(OSError):
                stream.close()


class Watchdog:
    """Looks after the local server; `step` is one round."""

    def __init__(self) -> None:
        self._options: Any = None
        self._connections: dict[tuple[str, int], Connection] = {}
        #: The priority is raised only once, so an operator's own setting stays.
        self._is_starting = True
        self._lost_since: float | None = None
        self._counted: dict[tuple[str, str], int | None] = {}
        self._logged = ""

    def read_options(self) -> None:
        """Read watchdog.json, which a deployment changes without a restart."""
        options = Options(**json.loads(Path("watchdog.json").read_text()))
        if options != self._options:
            self._options, self._connections = options, {}

    def step_down(self) -> bool:
        """Make a master that the Sentinels have replaced start as a replica. Return whether that was needed.

        Sentinel reads the priority only of a replica, so it would promote a former master with its old data.
        """
        options = self._options
        if re.search("^replicaof ", _SETTINGS.read_text(), re.MULTILINE):
            return False
        majority = len(options.addresses) // 2 + 1
        sentinels = list(itertools.islice(self._sentinels(), majority))
        latest = store_election.newest(sentinels)
        if latest is None or len(sentinels) < majority or latest.master == options.address:
            return False
        with _SETTINGS.open("a") as settings:
            settings.write(f"\nreplicaof {latest.master} {options.port}\n")
        self.log(f"{latest.master} has replaced this master, which starts as its replica")
        return True

    def step(self, server: int) -> None:
        """Do what the state of the server with the process ID ``server`` calls for."""
        lost_since, self._lost_since = self._lost_since, None
        own = self._store(self._options.address)
        if own.is_master and not own.priority and self.step_down():
            # The service manager restarts it. While it loads its data, it would refuse REPLICAOF.
            os.kill(server, signal.SIGTERM)
            return
        if own.phase != Phase.SERVING:
            return
        if own.is_master:
            self._mark(own)
        elif not own.is_linked:
            self._report(own)
            self._elect(lost_since or time.monotonic())
        if self._is_starting and self._has_current_data(own):
            self._allow_promotion()

    def log(self, message: str) -> None:
        """Write ``message`` to the server's log, unless it repeats the last one."""
        if message != self._logged:
            self._logged = message
            print(f"watchdog: {message}", flush=True)  # noqa: T201

    def _connection(self, address: str, port: int) -> Connection:
        return self._connections.setdefault((address, port), Connection(address, port, self._options))

    def _execute(self, *words: object) -> Any:
        return self._connection(self._options.address, self._options.port)(*words)

    def _store(self, address: str) -> Store:
        return store_election.ask_store(address, self._connection(address, self._options.port))

    def _sentinels(self) -> Iterator[Sentinel]:
        """Yield the Sentinels that answer, the local one first."""
        options = self._options
        for address in sorted(options.addresses, key=lambda other: other != options.address):
            connection = self._connection(address, options.sentinel_port)
            if sentinel := store_election.ask_sentinel(address, connection, options.master_name):
                yield sentinel

    def _has_current_data(self, own: Store) -> bool:
        info = store_election.fields(self._execute("INFO", "replication", "persistence"))
        has_replica = any("state=online" in value for value in info.values())
        if "1" in {info["aof_rewrite_in_progress"], info["aof_rewrite_scheduled"]}:
            return False
        if info.get("master_link_status") != "up" and not (own.is_master and has_replica):
            return False
        # Servers that have missed a failover still replicate the former master.
        latest = store_election.newest(list(self._sentinels()))
        return latest is None or latest.master == own.master

    def _allow_promotion(self) -> None:
        self._execute("CONFIG", "SET", "replica-priority", PROMOTABLE)
        self._is_starting = False

    def _mark(self, own: Store) -> None:
        sentinel = next(self._sentinels(), None)
        if sentinel and sentinel.master == own.address:
            mark = Position(sentinel.epoch, own.position.mark + 1 if own.position else 0)
            # A master that is full or lacks replicas refuses writes, which the status reports.
            with contextlib.suppress(RefusedError):
                self._execute("SET", MARK, mark.value)

    def _report(self, own: Store) -> None:
        """Publish what only the files of this replica show: the rest of its position."""
        offset = store_election.fields(self._execute("INFO", "replication"))["slave_repl_offset"]
        mark = own.position.value if own.position else ""
        if (offset, mark) not in self._counted:
            writes = trim_aof.writes_after(resp.command("SET", MARK, mark)) if mark else None
            self._counted = {(offset, mark): writes}
        name = store_election.report(offset, self._counted[offset, mark], is_saved=trim_aof.is_saved())
        self._execute("CLIENT", "SETNAME", name)

    def _elect(self, lost_since: float) -> None:
        """Allow this replica's promotion if the master stays lost, and that loses no confirmed write."""
        stores = [self._store(address) for address in self._options.addresses]
        election = store_election.elect(stores, list(self._sentinels()))
        if election is None:
            return
        self._lost_since = lost_since
        if time.monotonic() - lost_since < self._options.master_wait:
            return
        lost = f"the master {election.master} is lost"
        if election.doubt:
            self.log(f"{lost}, and no replica is known to have every confirmed write: {election.doubt}")
            return
        positions = ", ".join(f"{store.address} is at {store.position}" for store in stores if store.position)
        self.log(f"{lost}, and {election.winner} replaces it: {positions}")
        if election.winner == self._options.address:
            self._allow_promotion()


def _is_running(process: int) -> bool:
    try:
        os.kill(process, 0)
    except OSError:
        return False
    return True


def main() -> None:
    """Prepare the server's start or, with its process ID as the argument, watch it."""
    watchdog = Watchdog()
    if not sys.argv[1:]:
        watchdog.read_options()
        watchdog.step_down()
        return
    server = int(sys.argv[1])
    while _is_running(server):
        try:
            watchdog.read_options()
            watchdog.step(server)
        except Exception as error:  # noqa: BLE001 - nothing restarts the watchdog
            with contextlib.suppress(OSError):  # the log's disk may be full
                watchdog.log(f"{type(error).__name__}: {error}")
        time.sleep(_INTERVAL)


if __name__ == "__main__":
    main()
