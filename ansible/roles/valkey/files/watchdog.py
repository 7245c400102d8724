"""Keep the position of a replicated store in its data, and decide when Sentinel may promote this server.

A restart loses the replication offset, so Sentinel could promote a server that lacks confirmed writes. A
server therefore starts with `replica-priority 0`. The watchdog raises that once the server replicates and has
that data on disk, or once the master is lost and `store_election` proves that no confirmed write is missing.
The priority returns to 0 if the replica falls behind. Other threads run the `fence`, which cannot wait,
and `aof_checksums`, which may wait for the disk. A store without replicas needs only the checksums.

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
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aof_checksums
import fence
import resp
import store_election
import trim_aof
from store_election import MARK, PROMOTABLE, Phase, Position, RefusedError, Sentinel, Store

#: Seconds between two marks, and to wait for a connection or a reply.
_INTERVAL, _TIMEOUT = 1.0, 2.0
#: Seconds between two checks of the fence, and for a Sentinel's reply in one. The fence has 3 s to close.
_FENCE_INTERVAL = 0.5
#: Seconds without data from the master after which a link is dead. A master pings its replicas every 10 s.
_MAX_IDLE = 15
#: Seconds that a replica with a dead link stays promotable. After 50 s, some Sentinels would skip it, while
#: its priority prevents the election of another.
_STALE_AFTER = 30.0
_SETTINGS = Path("valkey.conf")


@dataclass(frozen=True)
class Options:
    """The content of watchdog.json. ``master_wait`` is in seconds; ``sentinel_port`` is 0 if unused."""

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

    def __init__(self, address: str, port: int, options: Options, timeout: float) -> None:
        self._address, self._port, self._options, self._timeout = address, port, options, timeout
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
        with socket.create_connection((self._address, self._port), self._timeout) as plain:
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
    """Looks after the local server; each `step` method is one round. It is not thread-safe."""

    def __init__(self, sentinel_timeout: float = _TIMEOUT) -> None:
        self._sentinel_timeout = sentinel_timeout
        self._fence = fence.Fence(self.log)
        self._checksums = aof_checksums.Checksums()
        self._options: Any = None
        self._connections: dict[tuple[str, int], Connection] = {}
        #: The priority is raised only after a start or a dead link, so an operator's own setting stays.
        self._is_catching_up = True
        self._current_at = time.monotonic()
        self._lost_since: float | None = None
        self._counted: dict[tuple[str, str], int | None] = {}
        self._logged = ""

    def read_options(self) -> Options:
        """Read watchdog.json, which a deployment changes without a restart."""
        options = Options(**json.loads(Path("watchdog.json").read_text()))
        if options != self._options:
            self._options, self._connections = options, {}
        return options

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
        if self._is_stale(own):
            self._forbid_promotion()
            return
        if own.is_master:
            self._mark(own)
        elif not own.is_linked:
            self._report(own)
            self._elect(lost_since or time.monotonic())
        if self._is_catching_up and self._has_current_data(own):
            self._allow_promotion()

    def step_fence(self) -> None:
        """Close or open the server's fence."""
        options = self._options

        def ask_at_once() -> list[Sentinel]:
            with ThreadPoolExecutor(len(options.addresses)) as threads:
                return list(filter(None, threads.map(self._sentinel, options.addresses)))

        with contextlib.suppress(OSError):  # the server is starting, or Sentinel has just changed its role
            self._fence.step(self._execute, ask_at_once, len(options.addresses), options.port)

    def step_checksums(self) -> None:
        """Extend the checksums, once the server has loaded its files."""
        if self._store(self._options.address).phase == Phase.SERVING:
            with contextlib.suppress(FileNotFoundError):  # a rewrite has just replaced a file
                self._checksums.update()

    def log(self, message: str) -> None:
        """Write ``message`` to the server's log, unless it repeats the last one."""
        if message != self._logged:
            self._logged = message
            with contextlib.suppress(OSError):  # the log's disk may be full
                print(f"watchdog: {message}", flush=True)  # noqa: T201

    def _connection(self, address: str, port: int) -> Connection:
        timeout = self._sentinel_timeout if port == self._options.sentinel_port else _TIMEOUT
        connection = Connection(address, port, self._options, timeout)
        return self._connections.setdefault((address, port), connection)

    def _execute(self, *words: object) -> Any:
        return self._connection(self._options.address, self._options.port)(*words)

    def _store(self, address: str) -> Store:
        return store_election.ask_store(address, self._connection(address, self._options.port))

    def _sentinel(self, address: str) -> Sentinel | None:
        connection = self._connection(address, self._options.sentinel_port)
        return store_election.ask_sentinel(address, connection, self._options.master_name)

    def _sentinels(self) -> Iterator[Sentinel]:
        """Iterate over the Sentinels that answer, the local one first."""
        options = self._options
        addresses = sorted(options.addresses, key=lambda other: other != options.address)
        return filter(None, map(self._sentinel, addresses))

    def _is_stale(self, own: Store) -> bool:
        """Return whether this promotable replica has been missing writes for `_STALE_AFTER` seconds."""
        is_candidate = own.priority and not own.is_master
        if is_candidate and time.monotonic() - self._current_at > _STALE_AFTER:
            return True
        if not is_candidate or self._misses_nothing():
            self._current_at = time.monotonic()
        return False

    def _misses_nothing(self) -> bool:
        if _is_receiving(store_election.fields(self._execute("INFO", "replication"))):
            return True
        # Such a master is fenced and confirms nothing, however long its failover takes.
        suspecting = sum(sentinel.suspects_master for sentinel in self._sentinels())
        return suspecting > len(self._options.addresses) // 2

    def _has_current_data(self, own: Store) -> bool:
        info = store_election.fields(self._execute("INFO", "replication", "persistence"))
        has_replica = any("state=online" in value for value in info.values())
        if "1" in {info["aof_rewrite_in_progress"], info["aof_rewrite_scheduled"]}:
            return False
        if not _is_receiving(info) and not (own.is_master and has_replica):
            return False
        # Servers that have missed a failover still replicate the former master.
        latest = store_election.newest(list(self._sentinels()))
        return latest is None or latest.master == own.master

    def _allow_promotion(self) -> None:
        self._execute("CONFIG", "SET", "replica-priority", PROMOTABLE)
        self._is_catching_up = False

    def _forbid_promotion(self) -> None:
        self._execute("CONFIG", "SET", "replica-priority", 0)
        self._is_catching_up = True
        self.log(
            "this replica has lost its link to the master, and cannot be promoted until it has caught up"
        )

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


def _is_receiving(info: dict[str, str]) -> bool:
    """Return whether ``info``, the reply to INFO, is that of a replica with a working link."""
    return 0 <= int(info.get("master_last_io_seconds_ago", -1)) <= _MAX_IDLE


def _is_running(process: int) -> bool:
    try:
        os.kill(process, 0)
    except OSError:
        return False
    return True


def _repeat(watchdog: Watchdog, step: Callable[[], None], interval: float, server: int) -> None:
    """Call ``step`` every ``interval`` seconds, until the process ``server`` ends."""
    while _is_running(server):
        try:
            watchdog.read_options()
            step()
        except Exception as error:  # noqa: BLE001 - nothing restarts the watchdog
            watchdog.log(f"{type(error).__name__}: {error}")
        time.sleep(interval)


def main() -> None:
    """Prepare the server's start or, with its process ID as the argument, watch it."""
    watchdog = Watchdog()
    is_replicated = bool(watchdog.read_options().sentinel_port)
    if not sys.argv[1:]:
        for line in aof_checksums.verify():
            watchdog.log(line)
        if is_replicated:
            watchdog.step_down()
        return
    server = int(sys.argv[1])
    if not is_replicated:  # tasks come first, unless this would slow down the fence
        os.nice(10)
    reader = Watchdog()
    threading.Thread(target=_repeat, args=(reader, reader.step_checksums, _INTERVAL, server)).start()
    if is_replicated:
        fencer = Watchdog(sentinel_timeout=_FENCE_INTERVAL)
        threading.Thread(target=_repeat, args=(fencer, fencer.step_fence, _FENCE_INTERVAL, server)).start()
        _repeat(watchdog, lambda: watchdog.step(server), _INTERVAL, server)


if __name__ == "__main__":
    main()
