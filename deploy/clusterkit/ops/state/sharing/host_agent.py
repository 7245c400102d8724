"""The agent that runs on a host to hold the cluster lock and store the deployment state for all operators.

It is sent over SSH for each session and is never installed, so it may use only the standard library. Each
request and each reply is one line of JSON. The kernel releases the lock when this program exits: when its
standard input closes, or when no request arrives for `host_link.LEASE` seconds.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

#: Starts each reply, because a login shell may print other lines.
REPLY = b"clusterkit:"
#: Bytes that release archives leave free: at least twice the default `disk_free_limit`, at which the broker
#: blocks publishers. Like that limit, it follows the disk's size.
_MIN_RESERVE = 1 << 30
_MAX_RESERVE = 4 << 30


def line_key(line: str) -> str:
    """Return a short digest that identifies a line of the audit log."""
    return hashlib.sha256(line.encode()).hexdigest()[:16]


class Agent:
    """Runs on a host and gives the control machine access to the deployment data stored there.

    That data is the deployment state (such as the release history), the release archives, the audit log, and
    the lock that keeps two commands from changing the cluster at once.

    ``root`` is the file system's root, ``name`` the cluster's name, and ``home`` its installation directory.
    """

    def __init__(self, root: Path, name: str, home: str) -> None:
        self._folder = root / "var/lib/clusterkit-state" / name
        # In memory: locking writes nothing to the disk of a host that then fails its preflight checks.
        self._lock_file = root / "run" / f"clusterkit-{name}.lock"
        self._ca = root / home.lstrip("/") / "ca.pem"
        self._chunks = self._folder / "chunks"
        self._lock: int | None = None

    def read(self, known: list[str]) -> dict[str, Any]:
        """Return this host's deployment state, lock holder, CA certificate and new audit log lines.

        ``known`` has the `line_key` of each audit log line that the caller already has.
        """
        keys = set(known)
        return {
            "state": _read(self._folder / "state.json"),
            "locked": self._lock is not None,
            "holder": self._holder(),
            "ca": _read(self._ca),
            "audit": [line for key, line in self._audit().items() if key not in keys],
        }

    def lock(self, holder: str, epoch: int) -> bool:
        """Try to acquire the cluster lock on this host, without blocking. Return whether the caller has it.

        ``holder`` is a JSON description of the calling command. Commands are numbered in the order in which
        they get the lock, and ``epoch`` is the caller's number, or 0 if it has none yet. A caller that has a
        number is refused if a command with a higher number has since written to this host.
        """
        if self._lock is not None:
            return True
        self._lock_file.parent.mkdir(parents=True, exist_ok=True)
        self._lock = os.open(self._lock_file, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            os.lockf(self._lock, os.F_TLOCK, 0)
        except (BlockingIOError, PermissionError):
            self.unlock()
            return False
        if epoch and self._epoch() > epoch:
            self.unlock()
            return False
        os.ftruncate(self._lock, 0)
        os.pwrite(self._lock, holder.encode(), 0)
        return True

    def unlock(self) -> None:
        """Release this host's cluster lock, if this session has it."""
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def write(self, state: str) -> None:
        """Atomically replace this host's `state.json` with ``state``. Needs the cluster lock."""
        self._replace(self._folder / "state.json", state.encode())

    def audit_keys(self) -> list[str]:
        """Return the digest (`line_key`) of each line of this host's audit log."""
        return list(self._audit())

    def append(self, lines: list[str]) -> None:
        """Add lines to the audit log."""
        with (self._folder / "audit.jsonl").open("ab", buffering=0) as file:
            # The newline comes first, to end a line that a full disk has cut short.
            file.write("".join(f"\n{line}" for line in lines).encode())
            os.fsync(file.fileno())
        _flush(self._folder)

    def missing(self, indexes: list[str]) -> list[str]:
        """Return the digests of the chunks that this host needs to complete the given release archives.

        An archive is stored as data chunks plus an index chunk that lists them. ``indexes`` identifies the
        archives by the digests of their index chunks. The host cannot name an archive's data chunks until it
        has the index, so upload any missing index and call this method again.
        """
        return sorted(archive for archive in self._needed(indexes) if not (self._chunks / archive).exists())

    def put(self, content: str) -> None:
        """Store a base64 chunk of a release archive under its SHA-256 digest. Needs the cluster lock."""
        disk = os.statvfs(self._folder)
        reserve = min(max(disk.f_blocks * disk.f_frsize // 32, _MIN_RESERVE), _MAX_RESERVE)
        if disk.f_bavail * disk.f_frsize < reserve:
            raise OSError(
                f"cannot store the release: less than {reserve / 2**30:.2g} GiB is free in {self._folder};"
                " free some disk space on this host"
            )
        chunk = base64.b64decode(content)
        self._replace(self._chunks / hashlib.sha256(chunk).hexdigest(), chunk)

    def get(self, digest: str) -> str:
        """Return the release archive chunk that has the SHA-256 ``digest``, in base64."""
        return base64.b64encode((self._chunks / digest).read_bytes()).decode()

    def prune(self, indexes: list[str]) -> None:
        """Delete the stored release archives whose digests are not in ``indexes``. Needs the cluster lock."""
        self._require_lock()
        needed = self._needed(indexes)
        for path in self._chunks.glob("*"):
            if path.name not in needed:
                path.unlink()

    def _needed(self, indexes: list[str]) -> set[str]:
        listed = (json.loads(_read(self._chunks / index) or "{}") for index in indexes)
        return {*indexes, *(chunk for members in listed for chunks in members.values() for chunk in chunks)}

    def _audit(self) -> dict[str, str]:
        return {line_key(line): line for line in _read(self._folder / "audit.jsonl").splitlines() if line}

    def _epoch(self) -> int:
        try:
            return int(json.loads(_read(self._folder / "state.json"))["version"][0])
        except (ValueError, LookupError, TypeError):
            return 0

    def _holder(self) -> str:
        if self._lock is None:  # closing any descriptor of the file would release this session's lock
            with contextlib.suppress(FileNotFoundError), self._lock_file.open(encoding="utf-8") as file:
                try:
                    os.lockf(file.fileno(), os.F_TEST, 0)
                except (BlockingIOError, PermissionError):
                    return file.read()
        return ""

    def _require_lock(self) -> None:
        if self._lock is None:
            raise OSError(
                "cannot save to this host: this command lost or never got the lock that prevents concurrent"
                " changes; run it again when no other command is changing the cluster"
            )

    def _replace(self, path: Path, content: bytes) -> None:
        self._require_lock()
        path.parent.mkdir(parents=True, exist_ok=True)
        partial = path.with_name("partial")
        with partial.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(path)
        if path.parent == self._folder:  # once for the state and the chunks before it
            _flush(self._chunks, self._folder, *self._folder.parents[:2])


def _flush(*folders: Path) -> None:
    for folder in filter(Path.exists, folders):
        handle = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(handle)
        finally:
            os.close(handle)


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError:
        return ""


def serve(root: str, name: str, home: str, lease: int) -> None:
    """Serve JSON requests from stdin. Exit at end of file, or after ``lease`` seconds without a request.

    The other arguments are those of `Agent`.
    """
    os.umask(0o077)
    agent = Agent(Path(root), name, home)
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(lease)
    for line in sys.stdin.buffer:
        signal.alarm(lease)
        try:
            method, *arguments = json.loads(line)
            reply = {"result": getattr(agent, method)(*arguments)}
        except (OSError, ValueError) as error:
            reply = {"error": str(error)}
        sys.stdout.buffer.write(b"\n" + REPLY + json.dumps(reply).encode() + b"\n")
        sys.stdout.buffer.flush()
