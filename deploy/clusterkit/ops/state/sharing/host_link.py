"""A long-lived SSH session to `host_agent`, the program that keeps the cluster lock and state on a host."""

import contextlib
import json
import queue
import socket
import subprocess
import tempfile
import threading
import time
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Final
lazy from collections.abc import Callable

from clusterkit.ops.common import ssh_errors
from clusterkit.ops.state.sharing import host_agent
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds to wait for a host's reply. A lock holder also stops after this long without a majority's replies.
TIMEOUT: Final = 30.0
#: Seconds after which a host releases the lock of an unresponsive holder: `TIMEOUT`, plus the 60 s that
#: running Ansible tasks get to finish (``ops.remote.orphans``).
LEASE: Final = 90
_MAX_REPLY_BYTES: Final = 256 << 20


class LinkError(Exception):
    """A host is unreachable or refused a request. The message is the reason."""


def now() -> float:
    """Return seconds on a monotonic clock that keeps running while a laptop is suspended."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Link:
    """An SSH session that runs the `host_agent` program on one host and sends requests to it.

    ``command`` is the SSH command line. Each session has its own thread, so a dead host delays no other.
    """

    def __init__(self, cluster: Cluster, host: str, command: list[str]) -> None:
        self.host = host
        self._command = command
        self._serve = f"serve(sys.argv[1], {cluster.name!r}, {str(cluster.home)!r}, {LEASE})"
        self._jobs: queue.SimpleQueue[tuple[Future[Any], Callable[[Link], Any]] | None] = queue.SimpleQueue()
        self._session: _Session | None = None
        #: Why the last failed session ended, or "".
        self.problem = ""
        self._used = 0.0
        threading.Thread(target=self._work, daemon=True, name=f"state-{host}").start()

    def submit[T](self, job: Callable[[Link], T]) -> Future[T]:
        """Queue ``job(self)`` for this host's thread. Only such jobs may use `connect` and `call`."""
        future: Future[T] = Future()
        self._jobs.put((future, job))
        return future

    def request(self, method: str, *arguments: object) -> Future[Any]:
        """Queue a call of the host agent's ``method``, and return a future for its result."""
        return self.submit(lambda link: link.call(method, *arguments))

    def close(self) -> None:
        """Close the SSH session and stop the thread, once the queued jobs have run."""
        self._jobs.put(None)

    @property
    def socket(self) -> socket.socket | None:
        """The SSH session's socket. A child process that inherits it keeps the session open."""
        session = self._session
        return session.socket if session else None

    def connect(self) -> None:
        """Start the agent over SSH, unless a session is open. Raise `LinkError` if SSH cannot be started."""
        if self._session and (self._session.process.poll() is not None or now() - self._used > TIMEOUT):
            self._disconnect()
        if not self._session:
            program = Path(host_agent.__file__).read_text(encoding="utf-8") + self._serve
            try:
                self._session, self._used = _Session(self._command), now()
            except OSError as error:
                raise LinkError(
                    f"cannot run {self._command[0]}: {error.strerror}; check that it is installed"
                    " on this machine"
                ) from None
            with contextlib.suppress(OSError):  # the first call reports why
                self._session.send(program)

    def call(self, method: str, *arguments: object) -> Any:
        """Call a method of `host_agent.Agent` and return its unvalidated result. May raise `LinkError`."""
        if not self._session:
            raise LinkError(self.problem or "not connected")
        try:
            self._session.send([method, *arguments])
            reply = dict(self._session.receive())
        except (OSError, ValueError, TypeError) as error:
            output = self._disconnect()
            slow = f"no reply within {TIMEOUT:g} s" if isinstance(error, TimeoutError) else ""
            self.problem = slow or ssh_errors.explain(output) or output.rpartition("\n")[2] or str(error)
            raise LinkError(self.problem) from None
        self._used = now()
        if "error" in reply:
            raise LinkError(str(reply["error"]))
        return reply.get("result")

    def _disconnect(self) -> str:
        session, self._session = self._session, None
        return session.close() if session else ""

    def _work(self) -> None:
        for future, job in iter(self._jobs.get, None):
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(job(self))
                except Exception as error:  # noqa: BLE001 - the future carries it
                    future.set_exception(error)
        self._disconnect()


class _Session:
    def __init__(self, command: list[str]) -> None:
        self.socket, theirs = socket.socketpair()
        self.socket.settimeout(TIMEOUT)
        self._replies = self.socket.makefile("rb")
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115 - closed by `close`
        with theirs:
            # In its own session: after Ctrl-C, the command still needs the lock to clean up.
            self.process = subprocess.Popen(
                command,
                stdin=theirs.fileno(),
                stdout=theirs.fileno(),
                stderr=self._errors,
                start_new_session=True,
            )

    def send(self, value: object) -> None:
        self.socket.sendall(json.dumps(value).encode() + b"\n")

    def receive(self) -> Any:
        while line := self._replies.readline(_MAX_REPLY_BYTES):
            if line.startswith(host_agent.REPLY):
                return json.loads(line.removeprefix(host_agent.REPLY))
        raise ConnectionError("the SSH connection was closed before the host replied")

    def close(self) -> str:
        """Stop the SSH process, and return its error output."""
        self._replies.close()
        self.socket.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(1)
        with contextlib.suppress(PermissionError):  # sudo on this machine, which exits with its agent
            self.process.kill()
            self.process.wait()
        with self._errors:
            self._errors.seek(0)
            return self._errors.read().decode(errors="replace").strip()
