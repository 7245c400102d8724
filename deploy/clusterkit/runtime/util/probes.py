"""Shows a node's state to `clusterkit-worker alive` and `ready`, without a file, a port or a thread.

The state is the name of an abstract socket (unix(7)) on which nothing listens. Any user can read the name in
/proc/net/unix, and the kernel removes it when the process exits. A probe imports this file, so keep it light.
"""

from __future__ import annotations

import _socket
import os
import sys
import time
import zlib

#: The start of the socket names of this node. `clusterkit-worker` sets it.
VARIABLE = "CLUSTERKIT_PROBES"
READY = "ready"
BROKER, STORE = "broker", "store"


def prefix(config: str) -> str:
    """Return the start of the socket names of the node that has the ``$CLUSTERKIT_CONFIG`` ``config``.

    Containers on the host's network differ in their PID namespace. An empty ``config`` matches any node.
    """
    node = f"{zlib.crc32(os.fsencode(config))}/" if config else ""
    return f"clusterkit-worker/{os.stat('/proc/self/ns/pid').st_ino}/{node}"  # noqa: PTH116 - slow to import


class Status:
    """The state of this process, and the seconds after which the process counts as hung (0 for never)."""

    def __init__(self) -> None:
        self._state, self._timeout = "starting", 0.0
        self._sockets: list[_socket.socket] = []
        #: `BROKER` or `STORE` -> why a new connection to it fails.
        self._faults: dict[str, str] = {}
        # Otherwise the name would outlive this process.
        os.register_at_fork(after_in_child=lambda: self._keep(0))

    def report(self, state: str = "", timeout: float = 0) -> int | None:
        """Show that the process is responsive, and change what is given. Return the socket's descriptor."""
        if not (start := os.environ.get(VARIABLE)):
            return None
        if self._state != "stopping":
            self._state = state or self._state
        self._timeout = timeout or self._timeout
        # Only one fault, because a name has at most 107 bytes.
        shown = ":".join([self._state, *sorted(map(":".join, self._faults.copy().items()))[:1]])
        try:
            self._sockets.insert(0, _socket.socket(_socket.AF_UNIX))
            self._sockets[0].bind(f"\0{start}{time.monotonic():.9f}/{self._timeout:g}/{shown}")
        except OSError:  # no free descriptor; the next report tries again
            return None
        self._keep(2)  # a probe that is reading the list may have missed the new name
        return self._sockets[0].fileno()

    def report_fault(self, server: str, cause: str) -> None:
        """Show why connecting to ``server`` fails, in one word. An empty ``cause`` means that it works."""
        if cause == self._faults.get(server, ""):
            return
        if cause:
            self._faults[server] = cause
        else:
            self._faults.pop(server, None)
        if self._sockets:  # not in a pool process or a helper, whose state is not the node's
            self.report()

    def _keep(self, count: int) -> None:
        while len(self._sockets) > count:
            self._sockets.pop().close()


status = Status()


def probe(kind: str) -> None:
    """Exit with a message unless the node is ``alive`` or ``ready``, as ``kind`` says."""
    start = "@" + prefix(os.environ.get("CLUSTERKIT_CONFIG", ""))
    with open("/proc/net/unix", errors="replace") as sockets:  # noqa: PTH123 - as above
        rows = [line.strip().split("/")[-3:] for line in sockets if start in line]
    if not rows:
        sys.exit("no clusterkit-worker runs here with this $CLUSTERKIT_CONFIG")
    when, timeout, shown = max(rows, key=lambda fields: float(fields[0]))
    state, *fault = shown.split(":")
    silent = time.monotonic() - float(when)
    if 0 < float(timeout) < silent:
        sys.exit(f"the main process has been unresponsive for {silent:.0f} s")
    if kind == READY and fault and state != "stopping":
        sys.exit(f"the node cannot connect to the {fault[0]} ({fault[1]}); see its log")
    if kind == READY != state:
        sys.exit(f"the node is {state}")
