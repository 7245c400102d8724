"""The deployment state that all operators share, such as the release history and the drained hosts.

The hosts store this state, and commands work on a local copy. `pull` downloads the state, and `push` uploads
it. Both do nothing for a cluster that runs on this machine.
"""

import contextlib
import fcntl
import json
import os
import random
import signal
import sys
import threading
import time
from functools import partial
from typing import Any, Final
lazy from collections.abc import Callable, Iterator
lazy from pathlib import Path

from pydantic import ValidationError

from clusterkit.ops.common.errors import DeployError, PreflightError, ReleaseError
from clusterkit.ops.inventory import omitted
from clusterkit.ops.state import audit
from clusterkit.ops.state.credentials import keystore
from clusterkit.ops.state.sharing import archives, host_agent, host_link, layer, snapshot
from clusterkit.ops.state.sharing.host_link import Link, LinkError
from clusterkit.ops.state.sharing.quorum import (
    OVERRIDE,
    RECOVERY,
    Heartbeat,
    Quorum,
    View,
    is_majority,
    members,
)
from clusterkit.ops.state.sharing.snapshot import Snapshot
from clusterkit.runtime import __version__
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.state.audit import AuditEntry

#: Seconds that a read-only command waits for a majority, if it has a cached state to fall back on.
_READ_TIMEOUT: Final = 5.0
#: Seconds that the slower hosts get for a command's last write.
_GRACE: Final = 3.0
#: Attempts to get the lock. Two commands that start together may each get a minority.
_ATTEMPTS: Final = 5

# By state directory: the open sessions, the locks held, and the files that this process last read or wrote.
_quorums: dict[Path, Quorum] = {}
_held: dict[Path, _Holder] = {}
_seen: dict[Path, dict[str, str]] = {}


class BusyError(Exception):
    """Another command holds the cluster lock on the hosts. ``holder`` is its audit entry, if known."""

    def __init__(self, holder: AuditEntry | None) -> None:
        super().__init__()
        self.holder = holder


class OutdatedError(PreflightError):
    """Another command changed the cluster after this command read its state, so this command did nothing."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(
            f"another command has just changed cluster {cluster.name!r}", next_step="run the command again"
        )


def pull(cluster: Cluster) -> None:
    """Download the deployment state from the hosts to the local cache, without taking the cluster lock.

    If the hosts are unreachable, warn and keep the cache. Load the inventory again afterwards: its hosts,
    queues and concurrency depend on the state.

    Raises:
        PreflightError: the cluster was last changed by a newer clusterkit, or by one that is too old.
    """
    if not cluster.on_hosts or cluster.state_dir in _held:
        return
    quorum = _quorum(cluster)
    view = quorum.read(_READ_TIMEOUT if snapshot.stamp(cluster) else host_link.TIMEOUT)
    with _cache_lock(cluster) if view.newest else contextlib.nullcontext():
        newest, cached = view.newest, snapshot.stamp(cluster) or Snapshot()
        # A holder in this checkout may have written files that it has not uploaded yet.
        if newest and (newest.version, not newest.running) > (cached.version, False):
            snapshot.apply(cluster, newest)
        _seen[cluster.state_dir] = snapshot.texts(snapshot.collect(cluster))
    if not is_majority(view.replies.keys() - view.problems.keys(), quorum.voters):
        _warn("releases, drained hosts and the audit log may be out of date", view.reasons())


def push(cluster: Cluster) -> None:
    """Upload the local deployment state to a majority of the hosts. Do nothing without the cluster lock.

    Raises:
        DeployError: the lock was lost, or no majority could store the state.
    """
    if held := _held.get(cluster.state_dir):
        held.push()


def record_brokers(cluster: Cluster) -> None:
    """Record that the inventory's brokers are about to be deployed. Do nothing without the cluster lock.

    From then on, an inventory that lacks most of these brokers cannot get the lock.

    Raises:
        DeployError: see `push`.
    """
    if held := _held.get(cluster.state_dir):
        held.record_brokers()


def publish_routing(cluster: Cluster, tasks: dict[str, str | None]) -> None:
    """Store the deployed queues and task routes on the hosts, for other operators.

    ``tasks`` maps the name of each task that clients may send to its queue.
    """
    if cluster.on_hosts:
        routing = omitted.Routing(
            queues=tuple(cluster.queues), default_queue=cluster.default_queue, tasks=tasks
        )
        snapshot.save_routing(cluster, routing)
        push(cluster)


def clear(cluster: Cluster) -> None:
    """Delete a destroyed cluster's deployment state. Keep the audit log."""
    for path in snapshot.paths(cluster).values():
        path.unlink(missing_ok=True)
    push(cluster)


def holder(cluster: Cluster) -> AuditEntry | None:
    """Return the audit entry of the other command that holds the cluster lock on the hosts, or None."""
    return _quorum(cluster).read(_READ_TIMEOUT).holder if cluster.on_hosts else None


def push_audit(cluster: Cluster) -> None:
    """Upload new audit log entries to the hosts, without the cluster lock.

    If that fails, the next command that changes the cluster from this checkout uploads them.
    """
    if cluster.on_hosts and snapshot.stamp(cluster):
        _quorum(cluster).broadcast(_audit_upload(cluster), _GRACE)


def archive_names(cluster: Cluster, release_id: str) -> dict[str, str]:
    """Return file name -> lookup digest for the archives of release ``release_id`` on the hosts."""
    stored = (snapshot.stamp(cluster) or Snapshot()).archives
    return {name: index for name, index in stored.items() if name.startswith(f"{release_id}-cp")}


def stored(cluster: Cluster, name: str, grace: float = 0.0) -> archives.Stored | None:
    """Return the release archive ``name`` on the hosts, or None if they have none. May raise as that does.

    Once a majority has replied, the other hosts get ``grace`` more seconds.
    """
    if index := (snapshot.stamp(cluster) or Snapshot()).archives.get(name):
        store = archives.Store(_quorum(cluster).responsive(grace))
        return archives.Stored(store, name, index, partial(_sign, cluster))
    return None


def _sign(cluster: Cluster, text: str) -> str:
    try:
        return keystore.sign(cluster, text)
    except PreflightError:  # a takeover has no vault, and still needs the archives
        return ""


def fetch(cluster: Cluster, release_id: str) -> None:
    """Download a release's archives from the hosts, unless cached. Raise `ReleaseError` if that fails."""
    for name in archive_names(cluster, release_id):
        path = cluster.state_dir / "builds" / name
        if layer.is_complete(path) and not _has_other(cluster, path):
            continue
        try:
            if archive := stored(cluster, name, _GRACE):
                archive.download(path)
        except (LinkError, ValueError) as error:
            raise ReleaseError(
                f"cannot download release {release_id} from the broker hosts, which store the release"
                f" archives: {error}",
                next_step=f"check that those hosts are up ({cluster.command('status')}) and"
                f" retry, or build and deploy a new release with {cluster.command('release')}",
            ) from None


def _has_other(cluster: Cluster, path: Path) -> bool:
    """Return whether the hosts have other wheels under the name of the local archive ``path``.

    Two clones can add the same platform to a release. The one that deploys it decides.
    """
    with contextlib.suppress(LinkError, ValueError):
        if archive := stored(cluster, path.name):
            is_same = archive.read(archives.IDENTITY) == layer.read(path, archives.IDENTITY)
            return not is_same and archive.is_trusted()
    return False


def check(cluster: Cluster) -> None:
    """Raise `DeployError` if this command has lost the cluster lock on the hosts."""
    if held := _held.get(cluster.state_dir):
        held.heartbeat.check()


def outage(cluster: Cluster) -> contextlib.AbstractContextManager[None]:
    """Return a context manager in which this command can stop hosts without losing the cluster lock.

    The lock is held through SSH sessions to the broker hosts. Outside this context, the lock counts as lost
    when no majority of those hosts has replied for `host_link.TIMEOUT` seconds.
    """
    held = _held.get(cluster.state_dir)
    return held.heartbeat.outage() if held else contextlib.nullcontext()


@contextlib.contextmanager
def descriptors() -> Iterator[list[int]]:
    """Yield duplicates of the SSH sockets that hold the cluster lock, for a child process to inherit.

    If this command is killed, the child then keeps the lock for up to `host_link.LEASE` seconds.
    """
    with contextlib.ExitStack() as stack:
        found = []
        for link in (link for held in _held.values() for link in held.quorum.links.values()):
            with contextlib.suppress(OSError):  # the session has just ended
                if socket := link.socket:
                    found.append(stack.enter_context(socket.dup()).fileno())
        yield found


def disconnect() -> None:
    """Close the SSH sessions to all hosts. This is optional: they also close when the process exits."""
    while _quorums:
        _quorums.popitem()[1].close()
    _seen.clear()


@contextlib.contextmanager
def locked(cluster: Cluster, entry: AuditEntry, owns: Callable[[str], bool]) -> Iterator[AuditEntry | None]:
    """Hold the cluster lock on the hosts. Download the deployment state first, and upload it at the end.

    The lock keeps other commands from changing the cluster during the block. ``entry`` is this command's
    audit log entry. If the hosts have no state yet, ``owns(ca_certificate)`` is called before the first
    upload. It must return whether a host with that CA certificate belongs to this cluster.

    Yield the audit entry of the previous holder if it was killed or lost the lock, else None.

    Raises:
        BusyError: another command has the lock.
        OutdatedError: the state has changed since `pull`.
        PreflightError: no majority is reachable, or a newer clusterkit has changed the cluster.
        DeployError: the lock was lost, or the state could not be stored.
    """
    quorum, running = _quorum(cluster), json.dumps(entry.to_json())
    with contextlib.ExitStack() as stack:
        stack.callback(quorum.unlock, _GRACE)
        view = _acquire(quorum, running)
        _update_cache(cluster, view.newest)
        # A shell starts background jobs with SIGINT ignored, and the heartbeat needs that signal.
        in_main = threading.current_thread() is threading.main_thread()
        if in_main and signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
            stack.callback(signal.signal, signal.SIGINT, signal.SIG_IGN)
            signal.signal(signal.SIGINT, signal.default_int_handler)
        held = _held[cluster.state_dir] = _Holder(quorum, view, running, owns)
        stack.callback(_held.pop, cluster.state_dir)
        stack.callback(held.heartbeat.stop)
        held.start()
        try:
            yield audit.validated(view.newest.running) if view.newest else None
        except BaseException:
            with contextlib.suppress(DeployError):  # the first error is the one to report
                held.finish(entry)
            raise
        held.finish(entry)


def _acquire(quorum: Quorum, running: str) -> View:
    for _ in range(_ATTEMPTS):
        view = quorum.read(host_link.TIMEOUT, running)
        if view.locked == view.replies.keys() or quorum.grants(view):
            _check_view(quorum, view)
            return view
        quorum.unlock(0)
        time.sleep(random.uniform(0.05, 0.4))  # noqa: S311 - not a secret
    raise BusyError(view.holder)


def _check_view(quorum: Quorum, view: View) -> None:
    name, voters, newest = quorum.cluster.name, ", ".join(quorum.voters), view.newest
    if newest and not quorum.suffices(quorum.voters, newest):
        raise PreflightError(
            "the inventory's broker hosts differ from the deployed ones:"
            f" cluster {name!r} has the brokers {', '.join(newest.brokers)}, but this inventory has {voters}",
            next_step="update the inventory (git pull). If you removed or renamed those brokers, run the"
            f" command once with the environment variable {OVERRIDE}={','.join(quorum.voters)}",
        )
    # If the hosts that replied are blank, the only copy may be on a host that did not.
    if not quorum.grants(view) or (view.problems and not newest):
        raise PreflightError(
            f"cannot lock cluster {name!r}, so nothing was changed. The lock is stored on {voters},"
            " and too many of those hosts failed:",
            view.reasons(),
            next_step="fix the listed hosts: each needs SSH access with a key, passwordless sudo and"
            f" Python 3.11 or later. If these hosts are gone or were reinstalled, see {RECOVERY}",
        )
    if view.standbys and not newest and not os.environ.get(OVERRIDE):
        raise PreflightError(
            f"the deployment state of cluster {name!r} (such as its release history) is missing on"
            f" {voters}, but {min(view.standbys)} has a copy",
            next_step=f"unless {min(view.standbys)} may be compromised, restore from its copy: run the"
            f" command once with the environment variable {OVERRIDE}={min(view.standbys)}; see {RECOVERY}",
        )


def _update_cache(cluster: Cluster, newest: Snapshot | None) -> None:
    if not newest:
        return
    with _cache_lock(cluster):
        snapshot.apply(cluster, newest)
    audit.record_killed(cluster, audit.validated(newest.running))
    current = snapshot.texts(newest.files)
    if _seen.pop(cluster.state_dir, current) != current:
        raise OutdatedError(cluster)


class _Holder:
    """Writes the deployment state to the hosts while this command holds the cluster lock."""

    def __init__(self, quorum: Quorum, view: View, running: str, owns: Callable[[str], bool]) -> None:
        self.quorum, self._cluster = quorum, quorum.cluster
        self._owns_hosts: Callable[[], bool] = lambda: all(owns(reply.ca) for reply in view.replies.values())
        self._is_stored = bool(view.newest)
        found = view.newest or Snapshot()
        # The epoch is at least the current time, so that a state recovered from one outdated host gets a
        # higher epoch than the copies on hosts that come back later.
        epoch = max(found.version[0] + 1, time.time_ns() // 1_000_000)
        # A command that fails before it deploys an edited list of brokers must not record that list.
        brokers = found.brokers if view.newest and not os.environ.get(OVERRIDE) else self._cluster.state_hosts
        self._state = found.model_copy(update={"version": (epoch, 0), "running": running, "brokers": brokers})
        quorum.state = self._state
        self._tried: set[str] = set()
        self.heartbeat = Heartbeat(quorum, running, epoch, view.locked)

    def start(self) -> None:
        """Record in the hosts' deployment state that this command now holds the cluster lock.

        The hosts then refuse the lock to an earlier command that lost its connection and reconnects.
        """
        if self._is_stored:
            self.quorum.broadcast(_audit_upload(self._cluster))  # it may have a killed command's entry
            self._write()
        else:
            self.push()

    def push(self) -> None:
        files = snapshot.collect(self._cluster)
        changed = snapshot.texts(files) != snapshot.texts(self._state.files)
        if files != self._state.files and (self._is_stored or self._owns_hosts()):
            self._write(files=files, kit=__version__ if changed else self._state.kit)
        if self._is_stored:
            self._upload_archives()

    def record_brokers(self) -> None:
        if self._state.brokers != self._cluster.state_hosts:
            self._write(brokers=self._cluster.state_hosts)

    def finish(self, entry: AuditEntry) -> None:
        self.push()
        if not self._is_stored:
            return
        self.quorum.broadcast(_audit_upload(self._cluster))
        self._write(running="", kit=__version__ if entry.hosts else self._state.kit)
        if entry.outcome == "ok":
            # New hosts, and hosts that were down, get the archives from the others.
            links, indexes = self.quorum.responsive(_GRACE), list(self._state.archives.values())
            for link in links:
                link.request("prune", indexes)
            if archives.Store(links).replicate(indexes):
                for index in indexes:  # one incomplete archive must not block the others
                    archives.Store(links).replicate([index])

    def _upload_archives(self) -> None:
        releases = self._state.releases()[: archives.KEEP_DEPLOYED]
        kept = {
            name: archive
            for name, archive in self._state.archives.items()
            if name.split("-cp")[0] in releases
        }
        built = (
            path for release in releases for path in self._cluster.state_dir.glob(f"builds/{release}-cp*.tar")
        )
        for path in built:
            if path.name in {*kept, *self._tried} or not layer.is_complete(path):
                continue
            self._tried.add(path.name)
            links = self.quorum.responsive(_GRACE)
            store = archives.Store(links)
            index = store.add(path, partial(_sign, self._cluster))
            failed = store.replicate([index])
            if is_majority({link.host for link in links} - failed.keys(), self.quorum.voters):
                kept[path.name] = index
            else:
                reasons = [f"{host}: {reason}" for host, reason in failed.items()]
                _warn(f"{path.name} was not stored, so other operators cannot roll back to it", reasons)
        if kept != self._state.archives:
            self._write(archives=kept)

    def _write(self, **changes: Any) -> None:
        self.heartbeat.check()
        epoch, count = self._state.version
        # Also after a failed write, which a minority may have stored, the next one gets a higher version.
        self._state = self._state.model_copy(update={"version": (epoch, count + 1)})
        summary = f"cannot store the deployment state of cluster {self._cluster.name!r} on its hosts:"
        try:
            state = Snapshot(**{**dict(self._state), **changes})
        except ValidationError as error:
            raise DeployError(
                f"{summary} {error.errors()[0]['msg']}",
                next_step=f"correct that file (in {self._cluster.state_dir} or the inventory) and retry;"
                " task names and `app_source` must not contain `{{` or `{%`",
            ) from None
        text = state.model_dump_json()

        def write(link: Link) -> None:
            self.heartbeat.renew(link)  # the host may have restarted since the last renewal
            link.call("write", text)

        with _cache_lock(self._cluster):
            if problems := self.quorum.broadcast(write):
                raise DeployError(
                    "\n  ".join([summary, *problems]), next_step="fix these hosts, then run the command again"
                )
            snapshot.save_stamp(self._cluster, state)
        self._state = self.quorum.state = state
        self._is_stored = True
        _seen[self._cluster.state_dir] = snapshot.texts(state.files)


def _audit_upload(cluster: Cluster) -> Callable[[Link], None]:
    lines = {host_agent.line_key(line): line for line in audit.lines(cluster)}

    def upload(link: Link) -> None:
        link.connect()
        present = set(link.call("audit_keys"))
        if missing := [line for key, line in lines.items() if key not in present]:
            link.call("append", missing)

    return upload


def _quorum(cluster: Cluster) -> Quorum:
    """Return the cluster's SSH sessions, reusing open ones, so that `pull` and `locked` share one login."""
    known = _quorums.get(cluster.state_dir)
    # With `hosts_from`, another file means that a host's address or key may have changed.
    sessions = known and ((known.voters, tuple(known.links)), known.cluster.generated_hosts)
    if known and (cluster.state_dir in _held or sessions == (members(cluster), cluster.generated_hosts)):
        return known
    if known:
        known.close()
    _quorums[cluster.state_dir] = Quorum(cluster)
    return _quorums[cluster.state_dir]


@contextlib.contextmanager
def _cache_lock(cluster: Cluster) -> Iterator[None]:
    """Keep other commands of this checkout from updating the cached deployment state during the block."""
    cluster.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (cluster.state_dir / "snapshot.lock").open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def _warn(summary: str, reasons: list[str]) -> None:
    sys.stderr.write("\n  ".join([f"warning {summary}:", *reasons]) + "\n")
