"""Disconnect a replica from a master that Sentinel may replace, so that this master confirms no more writes.

Sentinel promotes one replica, redirects the others only later, and does not stop if the master returns. In
between, the old master could confirm writes through those others, and the new master would then erase them.

A failover needs a majority of the Sentinels, each of which has had no reply for `down-after-milliseconds`.
The fence closes when that majority is 40 % of the way there. Sentinel thus chooses among replicas that no
longer receive writes, and the furthest has every confirmed one. The fence opens when Sentinel names the
replica's new master, or when the master is back and no failover is in progress.

A check in the writers would cost each write a request to the Sentinels, and miss those of other programs.
The fence is a `masteruser` that does not exist. A wrong address would not hold: any Sentinel that sees the
master again corrects that, even during another Sentinel's failover.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import store_election

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from store_election import Execute, Sentinel

#: Seconds to wait for a Sentinel that does not answer, or still doubts the master. It may have been elected
#: just now; the others then learn of its promotion within 3 s.
_GRACE = 5.0


def is_contested(master: str, sentinels: Sequence[Sentinel], count: int) -> bool:
    """Return whether ``master`` is replaced, or may soon be. ``sentinels`` of ``count`` have answered."""
    latest = store_election.newest(sentinels)
    if latest and latest.master != master:
        return True
    is_suspected = any(sentinel.suspects_master for sentinel in sentinels if sentinel.master == master)
    return is_suspected and _trusting(master, sentinels) <= count // 2


def _trusting(master: str, sentinels: Sequence[Sentinel]) -> int:
    return sum(sentinel.master == master and not sentinel.suspects_master for sentinel in sentinels)


class Fence:
    """Opens and closes the local replica's fence. Its state is in the server, so a failed step can repeat."""

    def __init__(self, log: Callable[[str], None]) -> None:
        self._log = log
        self._calm_since: float | None = None

    def step(self, execute: Execute, ask: Callable[[], list[Sentinel]], count: int, port: int) -> None:
        """``ask`` the ``count`` Sentinels, and act on the server to which ``execute`` sends commands.

        ``port`` is that of every server. All commands must share a connection: Sentinel closes it when it
        promotes or redirects the server, so a step that has read the previous role cannot undo that change.
        """
        calm_since, self._calm_since = self._calm_since, None
        info = store_election.fields(execute("INFO", "replication", "persistence"))
        user = execute("CONFIG", "GET", "masteruser")[1]
        master = info.get("master_host")
        fenced_user, is_fenced = f"fenced-from-{master}", False
        if master:
            sentinels = ask()
            is_fenced = is_contested(master, sentinels, count)
            if user == fenced_user and not is_fenced:
                is_fenced = self._must_wait(master, sentinels, count, calm_since or time.monotonic())
        wanted = fenced_user if is_fenced else store_election.USER
        is_unfinished = info.get("master_port") == "0" or (is_fenced and info["master_link_status"] == "up")
        if user == wanted and not is_unfinished:
            return
        execute("CONFIG", "SET", "masteruser", wanted)
        # A replica confirms nothing while it copies or loads its data, and would have to start again.
        if master and "1" not in {info["loading"], info["master_sync_in_progress"]}:
            # Unlike CLIENT KILL, a change of address also ends a handshake that has already logged in.
            execute("REPLICAOF", master, 0)
            execute("REPLICAOF", master, port)
        self._log(
            f"Sentinel may replace the master {master}, so this replica's logins fail until that is decided"
            if is_fenced
            else "the master is decided, and replication resumes"
        )

    def _must_wait(self, master: str, sentinels: Sequence[Sentinel], count: int, calm_since: float) -> bool:
        """Return whether a failover of ``master``, which is no longer contested, may be in progress."""
        if any(sentinel.is_failing_over for sentinel in sentinels if sentinel.master == master):
            return True
        self._calm_since = calm_since
        return _trusting(master, sentinels) < count and time.monotonic() - calm_since < _GRACE
