"""The cluster lock: only one command at a time may change a cluster. Each such command is audit-logged.

A file lock (flock) in the project's state directory keeps out other commands on this machine. The file also
records which command holds it. A cluster on remote hosts is locked on those hosts too, which keeps out
commands from other machines.

Both locks are released when the command exits. If the command is killed while a playbook runs, they are
released once the playbook has stopped.
"""

import contextlib
import fcntl
import itertools
import json
import os
import shutil
import sys
import time
from contextvars import ContextVar
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import IO, Any, Final
lazy from collections.abc import Iterable, Iterator

lazy from rich.console import Console

from clusterkit.ops.common import durable
from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.common.progress import Progress
from clusterkit.ops.state import audit, identity, interrupted
from clusterkit.ops.state.audit import AuditEntry
from clusterkit.ops.state.credentials import keystore
from clusterkit.ops.state.sharing import shared
from clusterkit.ops.state.sharing.host_link import LEASE
from clusterkit.runtime.errors import ClusterkitError
lazy from clusterkit.ops.inventory.model import Cluster

_FILE: Final = "lock"
#: Locked only by the command itself, whereas its playbook inherits the lock of `_FILE`.
_COMMAND_FILE: Final = "command.lock"
#: Seconds to wait for a killed command's playbook, whose running tasks get 60 (``ops.remote.orphans``).
_KILLED_TIMEOUT: Final = 120.0
_POLL_INTERVAL: Final = 0.2
#: Seconds between the attempts of a command that waits for the lock.
_WAIT_INTERVAL: Final = 1.0
#: The audit entry of the command that holds the lock.
_entry: ContextVar[AuditEntry | None] = ContextVar("entry", default=None)
_descriptors: ContextVar[tuple[int, ...]] = ContextVar("descriptors", default=())
_waits: ContextVar[bool] = ContextVar("waits", default=False)


class LockedError(PreflightError):
    """Another command holds the cluster's lock. Nothing was changed."""


@contextlib.contextmanager
def waiting(*, enabled: bool) -> Iterator[None]:
    """Make `cluster_lock` wait for other commands during the block, instead of raising `LockedError`."""
    token = _waits.set(enabled)
    try:
        yield
    finally:
        _waits.reset(token)


@contextlib.contextmanager
def cluster_lock(
    cluster: Cluster, *, state_only: bool = False, local_only: bool = False, erase: bool = False
) -> Iterator[AuditEntry]:
    """Hold the cluster's lock during the block, and append the command to the audit log afterwards.

    Yield the audit log entry, so that the command can add to it. Nested calls share the lock and the entry.

    ``state_only`` skips the checks that the cluster's data directory and encrypted secrets belong to this
    copy of the project. ``local_only`` takes the lock only on this machine, not on the cluster's hosts; use
    it for a step that changes only local files. With ``erase``, a successful block ends with `erase_state`,
    before another command can take the lock.

    Raises:
        LockedError: another command holds the lock.
        OutdatedError: another command has run since ``cluster`` was loaded; load it again and retry.
        PreflightError: the hosts cannot be locked, or the state belongs to another inventory.
        DeployError: the lock on the hosts was lost.
    """
    held = _entry.get()
    if held:
        yield held
        if erase:
            erase_state(cluster)
        return
    with contextlib.ExitStack() as stack:
        refusal = ""
        while True:
            try:
                entry = stack.enter_context(
                    _locked(cluster, state_only=state_only, local_only=local_only, erase=erase)
                )
                break
            except LockedError as error:
                if not _waits.get():
                    raise
                if str(error) != refusal:
                    sys.stderr.write(f"waiting: {error}\n")
                refusal = str(error)
                time.sleep(_WAIT_INTERVAL)
        if refusal:  # the other command may also have edited the inventory
            raise shared.OutdatedError(cluster)
        stack.enter_context(_audited(cluster, entry))
        stack.enter_context(keystore.writable(cluster, lambda: shared.push(cluster)))
        if not state_only:
            keystore.refresh(cluster)
        stack.callback(_entry.reset, _entry.set(entry))
        try:
            yield entry
        except KeyboardInterrupt, ClusterkitError:
            shared.check(cluster)  # a lost lock interrupts the command
            raise


@contextlib.contextmanager
def locked_progress(cluster: Cluster, action: str, phases: list[str], console: Console) -> Iterator[Progress]:
    """Hold `cluster_lock`, and yield a progress display of ``phases`` titled "cluster NAME: ``action``"."""
    title = f"cluster {cluster.name}: {action}"
    with cluster_lock(cluster), Progress(title, phases, console, detail="brief") as progress:
        yield progress


@contextlib.contextmanager
def _locked(cluster: Cluster, *, state_only: bool, local_only: bool, erase: bool) -> Iterator[AuditEntry]:
    durable.make_directory(cluster.state_dir, 0o700)
    with (cluster.state_dir / _FILE).open("a+", encoding="utf-8") as file, contextlib.ExitStack() as stack:
        _acquire(cluster, file)
        fcntl.flock(stack.enter_context((cluster.state_dir / _COMMAND_FILE).open("a")), fcntl.LOCK_EX)
        identity.claim(cluster, state_only=state_only)
        earlier = _read(file)
        audit.record_killed(cluster, earlier)
        _write(file, "")
        stack.callback(_write, file, "")  # text left in an unlocked file means that its holder was killed
        entry = _this_command()
        if cluster.on_hosts and not local_only:
            try:
                earlier = stack.enter_context(
                    shared.locked(cluster, entry, partial(identity.accepts, cluster))
                )
            except shared.BusyError as busy:
                raise _locked_error(cluster, busy.holder, here=False) from None
        if earlier:
            sys.stderr.write(f"warning {interrupted.describe(cluster, earlier)}\n")
        _write(file, json.dumps(entry.to_json()))
        stack.callback(_descriptors.reset, _descriptors.set((file.fileno(),)))
        yield entry
        if erase:
            stack.close()  # releasing the hosts' lock needs the state
            erase_state(cluster)


def erase_state(cluster: Cluster) -> None:
    """Delete the cluster's files on this machine. The lock file goes last, because that frees the lock."""
    state = cluster.state_dir
    # The playbook removes the home on hosts, but here Ansible was working in it.
    if not cluster.on_hosts and cluster.home.resolve() != state.resolve():
        shutil.rmtree(cluster.home, ignore_errors=True)
    keystore.path_of(cluster).unlink(missing_ok=True)  # before its password
    for path in sorted(state.glob("*"), key=lambda path: path.name == _FILE):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # the next command may have started
        state.rmdir()


def _acquire(cluster: Cluster, file: IO[str]) -> None:
    """Lock ``file``, or raise `LockedError` if a running command holds the lock.

    If the holder was killed but its playbook is still running, first wait for the playbook to stop.
    """
    deadline = time.monotonic() + _KILLED_TIMEOUT
    for attempt in itertools.count():
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            other = _read(file)
            if not other or _holder_is_running(cluster) or time.monotonic() > deadline:
                raise _locked_error(cluster, other) from None
            if not attempt:
                sys.stderr.write(
                    f"waiting for the last step of a killed command: clusterkit {other.command}\n"
                )
            time.sleep(_POLL_INTERVAL)
        else:
            if not os.fstat(file.fileno()).st_nlink:  # `erase_state` has deleted it since it was opened
                raise _locked_error(cluster, None)
            return


def _holder_is_running(cluster: Cluster) -> bool:
    with (cluster.state_dir / _COMMAND_FILE).open("a+") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


@contextlib.contextmanager
def descriptors() -> Iterator[tuple[int, ...]]:
    """Yield the file descriptors that hold the cluster lock, or () if this command does not hold the lock.

    Pass them to a child process to keep the cluster locked even if this process dies.
    """
    with shared.descriptors() as sessions:
        yield (*_descriptors.get(), *sessions)


@contextlib.contextmanager
def audited(cluster: Cluster, *hosts: str) -> Iterator[AuditEntry]:
    """Append the command and its ``hosts`` to the audit log before and after the block, without the lock.

    Use this for commands such as pausing a queue or replaying dead letters. They must not wait for a release
    or a drain, which can hold the lock for hours. If the command is killed, its outcome stays `started`.
    """
    entry = replace(_this_command(), outcome="started", hosts=list(hosts))
    audit.write(cluster, entry)
    try:
        with _audited(cluster, entry):
            yield entry
    finally:
        shared.push_audit(cluster)


def _this_command() -> AuditEntry:
    return AuditEntry(
        since=datetime.now().astimezone().isoformat(timespec="seconds"),
        who=audit.person(),
        pid=os.getpid(),
        command=audit.without_secrets(sys.argv[1:]),
        id=os.urandom(8).hex(),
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
    """Add hosts, a release or hook results to this command's audit entry, if it holds the cluster lock."""
    entry = _entry.get()
    if entry:
        entry.hosts = sorted({*entry.hosts, *hosts})
        entry.release = release or entry.release
        entry.hooks += hooks


def is_held() -> bool:
    """Return whether this command holds the lock of a cluster."""
    return _entry.get() is not None


def holder(cluster: Cluster) -> AuditEntry | None:
    """Return the audit entry of the command that holds the cluster's lock, or None."""
    return _holder_here(cluster) or shared.holder(cluster)


def _holder_here(cluster: Cluster) -> AuditEntry | None:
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


def _locked_error(cluster: Cluster, other: AuditEntry | None, *, here: bool = True) -> LockedError:
    wait = "wait for it to finish (--wait does that)"
    if other is None:  # the holder has not written its entry yet
        return LockedError(
            f"another command has just started to change cluster {cluster.name!r}",
            next_step=wait,
        )
    details = f"{other.who} since {other.since}, process {other.pid}: clusterkit {other.command}"
    stop = f"stop it with Ctrl-C in its terminal or kill -INT {other.pid}"
    if other.command.partition(" ")[0] == "dev":  # it never finishes by itself
        return LockedError(
            f"`clusterkit dev` is running on cluster {cluster.name!r}: {details}",
            next_step=f"to restart its workers, save a source file; to run this command, first {stop}",
        )
    return LockedError(
        f"another command is changing cluster {cluster.name!r}: {details}",
        next_step=f"{wait}, or {stop}"
        if here
        else f"{wait}; if that command has died, its lock expires within {LEASE} s",
    )


def _read(file: IO[str]) -> AuditEntry | None:
    file.seek(0)
    return AuditEntry.from_json(file.read())


def _write(file: IO[str], text: str) -> None:
    file.truncate(0)
    file.write(text)
    file.flush()
