"""Ask the result store's servers about themselves, and choose the replica that replaces a lost master.

A restart loses a server's replication offset, so the position is kept in the data. Once a second, the
master's watchdog writes a mark: Sentinel's epoch and a counter. Every replica has a prefix of the master's
writes, so its last mark and the number of writes after it, which its append-only file shows, are its exact
position. Clients take no part, so the position covers the writes of every client and costs them nothing.

A confirmed write is on a majority of the servers. The furthest of any majority therefore has all of them.

The role `valkey` installs this file beside `watchdog.py`, so it may import only the standard library.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Final

#: The key of the last mark, in database 0. Its value is `EPOCH COUNTER`.
MARK: Final = "clusterkit:position"
#: The `replica-priority` of a server that Sentinel may promote. A server starts with 0.
PROMOTABLE: Final = 100
#: The user of the watchdogs.
USER: Final = "replication"
#: The part of `down-after-milliseconds` after which a Sentinel suspects a silent master: 2 s of 5 s.
_SUSPICION: Final = 0.4
_MARK_VALUE: Final = re.compile(r"(\d+) (\d+)")

#: Sends a command, and returns the unparsed reply as text or a list. Raises `RefusedError` or OSError.
Execute = Callable[..., Any]


class RefusedError(Exception):
    """A server is running, but it refused the login or the command, or its certificate is not valid."""


class Phase(StrEnum):
    """What a server does. An `UNKNOWN` server is running, but could not be asked."""

    SERVING = "serving"
    LOADING = "loading"
    SILENT = "silent"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class Position:
    """The last mark in a server's data, and the number of ``writes`` after it (None: unknown)."""

    epoch: int
    mark: int
    writes: int | None = None

    @classmethod
    def parse(cls, value: str | None, writes: int | None = None) -> Position | None:
        """Return the position for the ``value`` of the key `MARK`, or None if that is no mark."""
        match = _MARK_VALUE.fullmatch(value or "")
        return cls(int(match[1]), int(match[2]), writes) if match else None

    @property
    def value(self) -> str:
        """The value of the key `MARK`."""
        return f"{self.epoch} {self.mark}"

    def __str__(self) -> str:
        return f"{self.epoch}.{self.mark}+{'?' if self.writes is None else self.writes}"


@dataclass(frozen=True)
class Store:
    """What a server says about itself. None means unknown."""

    address: str
    phase: Phase
    master: str | None = None
    """The address of the server that it replicates, or its own if it is a master."""
    priority: int | None = None
    is_linked: bool | None = None
    """Whether it is a replica that is connected to its master, or is receiving that master's data."""
    position: Position | None = None
    is_saved: bool | None = None
    """Whether its files have all that it has confirmed. Known only for a replica without a link."""

    @property
    def is_master(self) -> bool:
        """Whether the server says that it is a master. The Sentinels may have elected another."""
        return self.master == self.address


@dataclass(frozen=True)
class Sentinel:
    """What a Sentinel says about the master. ``epoch`` grows with each failover."""

    address: str
    master: str
    epoch: int
    is_master_down: bool
    suspects_master: bool = False
    """Whether it calls the master down, or will soon unless the master replies."""
    is_failing_over: bool = False
    """Whether it leads a failover, or is a candidate for that."""


@dataclass(frozen=True)
class Election:
    """The best replacement for the lost ``master``. ``winner`` is "" if no replica can be promoted."""

    master: str
    winner: str
    doubt: str = ""
    """Why the winner may lack confirmed writes, or why there is none. Empty if it has all of them."""


def fields(info: str) -> dict[str, str]:
    """Parse the reply to the INFO command into a dict."""
    return dict(line.partition(":")[::2] for line in info.splitlines() if ":" in line)


def report(offset: str, writes: int | None, *, is_saved: bool) -> str:
    """Return the connection name with which a watchdog publishes what only its replica's files show.

    A replica accepts no write. The name is valid while the replica's replication offset is ``offset``.
    """
    return f"position/{offset}/{'' if writes is None else writes}/{'saved' if is_saved else 'unsaved'}"


def ask_store(address: str, execute: Execute) -> Store:
    """Return the state of the server at ``address``, to which ``execute`` sends commands."""
    try:
        return _ask_store(address, execute)
    except RefusedError:
        return Store(address, Phase.UNKNOWN)
    except OSError:
        return Store(address, Phase.SILENT)


def _ask_store(address: str, execute: Execute) -> Store:
    info = fields(execute("INFO", "replication", "persistence"))
    master = info.get("master_host", address)
    if info["loading"] == "1":
        return Store(address, Phase.LOADING, master)
    priority = int(execute("CONFIG", "GET", "replica-priority")[1])
    is_linked = info.get("master_link_status") == "up" or info.get("master_sync_in_progress") == "1"
    writes = is_saved = None
    if master != address and not is_linked:
        name = rf"\bname=position/{info['slave_repl_offset']}/(\d*)/(\w+) .*\buser={USER}\b"
        if reported := re.search(name, execute("CLIENT", "LIST", "TYPE", "normal")):
            writes, is_saved = int(reported[1]) if reported[1] else None, reported[2] == "saved"
    position = Position.parse(execute("GET", MARK), writes)
    return Store(address, Phase.SERVING, master, priority, is_linked, position, is_saved)


def ask_sentinel(address: str, execute: Execute, name: str) -> Sentinel | None:
    """Return what the Sentinel at ``address`` says about the master ``name``, or None if that is unknown."""
    try:
        words = execute("SENTINEL", "MASTER", name)
        state = dict(zip(words[::2], words[1::2], strict=True))
        # After a promotion, the failover's leader describes the old master under the new epoch.
        if state.get("failover-state") in {"reconf_slaves", "update_config"}:
            promoted = execute("SENTINEL", "GET-MASTER-ADDR-BY-NAME", name)[0]
            epoch = int(state["config-epoch"])
            return Sentinel(address, promoted, epoch, is_master_down=False, is_failing_over=True)
    except (RefusedError, OSError):
        return None
    flags = state["flags"].split(",")
    # As in `sentinelCheckSubjectivelyDown`: the age of the oldest unanswered ping, if one could be sent.
    silence = int(state["last-ping-sent"])
    if not silence and "disconnected" in flags:
        silence = int(state["last-ok-ping-reply"])
    return Sentinel(
        address,
        state["ip"],
        int(state["config-epoch"]),
        is_master_down="s_down" in flags,
        suspects_master="s_down" in flags or silence > _SUSPICION * int(state["down-after-milliseconds"]),
        is_failing_over="failover_in_progress" in flags,
    )


def newest(sentinels: Sequence[Sentinel]) -> Sentinel | None:
    """Return a Sentinel that knows of the latest failover, or None if there is no Sentinel."""
    return max(sentinels, key=lambda sentinel: sentinel.epoch, default=None)


def elect(stores: Sequence[Store], sentinels: Sequence[Sentinel]) -> Election | None:
    """Return the election if the master is lost and Sentinel cannot replace it, and otherwise None.

    ``stores`` has every server of the cluster, and ``sentinels`` those that have answered.
    """
    latest = newest(sentinels)
    if latest is None or not _is_lost(latest, stores, sentinels):
        return None
    replicas = [store for store in stores if store.phase == Phase.SERVING]
    doubt = _doubt(latest, stores)
    # A server that is running will soon say more, so accepting a loss would be premature.
    if not replicas or (doubt and any(store.phase in {Phase.LOADING, Phase.UNKNOWN} for store in stores)):
        return Election(latest.master, "", doubt)
    # Of equal replicas, every caller must choose the same one.
    winner = max(sorted(replicas, key=lambda store: store.address), key=_rank)
    return Election(latest.master, winner.address, doubt)


def _is_lost(latest: Sentinel, stores: Sequence[Store], sentinels: Sequence[Sentinel]) -> bool:
    votes = sum(sentinel.is_master_down and sentinel.epoch == latest.epoch for sentinel in sentinels)
    return votes > len(stores) // 2 and not any(
        (store.address == latest.master and store.phase != Phase.SILENT)
        or (store.master == latest.master and store.is_linked)
        # Sentinel is about to promote such a server, or has just done so.
        or store.is_master
        or store.priority
        for store in stores
    )


def _rank(store: Store) -> tuple[int, int, int]:
    position = store.position or Position(-1, -1)
    return position.epoch, position.mark, position.writes or 0


def _doubt(latest: Sentinel, stores: Sequence[Store]) -> str:
    """Return why the furthest replica may lack a confirmed write, or "" if it has all of them."""
    gaps = {store.address: gap for store in stores if (gap := _gap(store))}
    if len(stores) - len(gaps) <= len(stores) // 2:
        return "; ".join(f"{address} {gap}" for address, gap in gaps.items() if address != latest.master)
    furthest = max(_rank(store)[:2] for store in stores)
    leaders = [store for store in stores if _rank(store)[:2] == furthest]
    # Before the first mark of a new master, its writes look like unconfirmed ones of its predecessor.
    if furthest[0] != latest.epoch or any(store.master != latest.master for store in leaders):
        return "the master was lost during a failover, so the replicas' positions cannot be compared"
    uncounted = [store.address for store in leaders if store.position and store.position.writes is None]
    if len(leaders) > 1 and uncounted:
        return (
            f"the last writes of {' and '.join(uncounted)} cannot be counted, as after a rewrite of the log"
        )
    return ""


def _gap(store: Store) -> str:
    """Return why ``store`` cannot show which writes it has confirmed, or "" if it can."""
    if store.phase != Phase.SERVING:
        return {
            Phase.LOADING: "is still loading its data",
            Phase.SILENT: "does not answer",
            Phase.UNKNOWN: "refuses the login, or has an invalid certificate",
        }[store.phase]
    if store.position is None:
        return "has no position in its data"
    if store.is_saved is None:
        return "has not reported its position"
    return "" if store.is_saved else "had not saved a full synchronization yet"
