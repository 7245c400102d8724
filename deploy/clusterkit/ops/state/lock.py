"""The cluster lock: only one command at a time may change a cluster. Each such command is audit-logged.

The lock is an flock, so the kernel releases it when its holder exits. If the holder is killed during a
playbook, the lock lasts until the playbook stops. The lock file contains the holder's audit entry.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import json
import os
import sys
import time
from contextvars import ContextVar
from datetime import datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state import audit, identity, keystore
from clusterkit.ops.state.audit import AuditEntry

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from clusterkit.ops.inventory.model import Cluster

_FILE: Final = "lock"
#: Seconds to wait for a killed command's playbook, whose running tasks get 60 (``ops.remote.orphans``).
_KILLED_TIMEOUT: Final = 120.0
_POLL_INTERVAL: Final = 0.2
#: The audit entry of the command that holds the lock.
_entry: ContextVar[AuditEntry | None] = ContextVar("entry", default=None)
_descriptors: ContextVar[tuple[int, ...]] = ContextVar("descriptors", default=())


@contextlib.contextmanager
def cluster_lock(cluster: Cluster, *, state_only: bool = False) -> Iterator[AuditEntry]:
    """Hold the cluster's lock during the block, and append the command to the audit log afterwards.

    Yield the audit entry, so that the command can add to it. The lock is re-entrant: nested calls share one
    entry. ``state_only`` skips the check that a single-machine cluster's data belongs to this checkout.

    Raises:
        PreflightError: another command holds the lock, or the state belongs to another inventory.
    """
    held = _entry.get()
    if held:
        yield held
        return
    cluster.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (cluster.state_dir / _FILE).open("a+", encoding="utf-8") as file:
        _acquire(cluster, file)
        identity.claim(cluster, state_only=state_only)
        _record_killed(cluster, _read(file))
        entry = _this_command()
        _write(file, json.dumps(entry.to_json()))
        try:
            with _audited(cluster, entry), keystore.writable(cluster, lambda: None):
                if not state_only:
                    keystore.refresh(cluster)
                token, shared = _entry.set(entry), _descriptors.set((file.fileno(),))
                try:
                    yield entry
                finally:
                    _entry.reset(token)
                    _descriptors.reset(shared)
        finally:
            _write(file, "")  # text left in an unlocked file means that its holder was killed


def _acquire(cluster: Cluster, file: IO[str]) -> None:
    """Lock ``file``; raise if a running command holds it. Wait for the playbook of a killed command."""
    deadline = time.monotonic() + _KILLED_TIMEOUT
    for attempt in itertools.count():
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            other = _read(file)
            if not other or _is_running(other.pid) or time.monotonic() > deadline:
                raise _locked_error(cluster, other) from None
            if not attempt:
                sys.stderr.write(
                    f"waiting for the last step of a killed command: clusterkit {other.command}\n"
                )
            time.sleep(_POLL_INTERVAL)
        else:
            return


def _is_running(pid: int) -> bool:
    try:
        return "State:\tZ" not in Path(f"/proc/{pid}/status").read_text(errors="replace")
    except OSError:
        return False


def descriptors() -> tuple[int, ...]:
    """Return a tuple with the held lock's file descriptor, or (). Pass it to a child to share the lock."""
    return _descriptors.get()


@contextlib.contextmanager
def audited(cluster: Cluster) -> Iterator[None]:
    """Append the command to the audit log without taking the lock; for commands that only move messages.

    A release or a drain can hold the lock for hours. Moving messages must not wait for that lock or
    block other commands. If the command is killed, no audit entry is written.
    """
    with _audited(cluster, _this_command()):
        yield


def _this_command() -> AuditEntry:
    return AuditEntry(
        since=datetime.now().astimezone().isoformat(timespec="seconds"),
        who=audit.person(),
        pid=os.getpid(),
        command=audit.without_secrets(sys.argv[1:]),
    )


@contextlib.contextmanager
def _audited(cluster: Cluster, entry: AuditEntry) -> Iterator[None]:
    start = time.monotonic()
    try:
        yield
    except BaseException as error:
        entry.end(error, time.monotonic() - start)
        raise
    else:
        entry.end(None, time.monotonic() - start)
    finally:
        audit.write(cluster, entry)


def add_to_audit(hosts: Iterable[str] = (), release: str = "", hooks: Iterable[dict[str, Any]] = ()) -> None:
    """Add hosts, a release or hook results to this command's audit entry. Do nothing without the lock."""
    entry = _entry.get()
    if entry:
        entry.changed(hosts, release)
        entry.hooks += hooks


def is_held() -> bool:
    """Return whether this command holds the lock of a cluster."""
    return _entry.get() is not None


def holder(cluster: Cluster) -> AuditEntry | None:
    """Return the audit entry of the command that holds the cluster's lock, or None."""
    try:
        file = (cluster.state_dir / _FILE).open("r+", encoding="utf-8")
    except FileNotFoundError:
        return None
    with file:
        entry = _read(file)
        try:
            # Test the lock only if a holder is named, or this check could make another command fail.
            if entry:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return entry
    return None


def _locked_error(cluster: Cluster, other: AuditEntry | None) -> PreflightError:
    if other is None:  # the holder has not written its entry yet
        return PreflightError(
            f"another command has just started to change cluster {cluster.name!r}",
            next_step="wait for it to finish",
        )
    details = f"{other.who} since {other.since}, process {other.pid}: clusterkit {other.command}"
    stop = f"stop it with Ctrl-C in its terminal or kill -INT {other.pid}"
    if other.command.partition(" ")[0] == "dev":  # it never finishes by itself
        return PreflightError(
            f"`make dev` is running on cluster {cluster.name!r}: {details}",
            next_step=f"to restart its workers, save a source file; to run this command, first {stop}",
        )
    return PreflightError(
        f"another command is changing cluster {cluster.name!r}: {details}",
        next_step=f"wait for it to finish, or {stop}",
    )


def _record_killed(cluster: Cluster, earlier: AuditEntry | None) -> None:
    if earlier:
        earlier.outcome = "killed"
        audit.write(cluster, earlier)


def _read(file: IO[str]) -> AuditEntry | None:
    file.seek(0)
    return AuditEntry.from_json(file.read())


def _write(file: IO[str], text: str) -> None:
    file.truncate(0)
    file.write(text)
    file.flush()
