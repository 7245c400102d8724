"""Open TCP connections from a host, with OpenSSH's dynamic forwarding."""

import contextlib
import errno
import os
import socket
import struct
import subprocess
import tempfile
import threading
import time
from pathlib import Path
from typing import Final

from clusterkit.ops.common import ssh_errors

type Address = tuple[str, int]

#: Becomes SSH. `read` returns once this process is gone, however it ended; `kill 0` includes a ProxyCommand.
_WATCHED: Final = 'exec 3<&0; (read -r _ <&3; rm -rf "$0"; kill 0) & exec "$@" 2>"$0/log"'
#: SSH logs why a forwarding failed at the level INFO. Like a direct connection, it drops a dead host in 15 s.
_OPTIONS: Final = ("LogLevel=INFO", "ClearAllForwardings=no", "ServerAliveInterval=5")
#: Minimum seconds between two logins to a host, because clients retry several times a second.
_RESTART_INTERVAL: Final = 3.0
#: SOCKS 5 (RFC 1928): no authentication; connect to a name; the sizes of OpenSSH's replies to these.
_GREETING, _CONNECT, _REPLY_BYTES = b"\5\1\0", b"\5\1\0\3", (2, 10)
REMEDIES: Final = (
    "set `AllowTcpForwarding local` in the hosts' sshd_config. Without a bastion or a loopback URL, you can"
    " instead give this machine a route to the cluster's ports and list its address in operator_networks"
)


class TunnelError(ConnectionError):
    """SSH cannot log in to the host, or the host cannot reach the server."""


class BastionError(TunnelError):
    """The bastion has failed, or it is unknown whether it or the host behind it is silent."""


class ForbiddenError(TunnelError):
    """The host's sshd forbids TCP forwarding."""


class Tunnel:
    """An SSH session to ``host``, opened with the command line ``login``. It ends with this process.

    SSH listens on a Unix socket in a private directory. A TCP port would let every local user into the
    hosts' network.
    """

    def __init__(self, host: str, login: list[str]) -> None:
        self.host, self.login = host, login
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._folder = Path()
        self._started = 0.0
        #: When the first login began (`time.monotonic`), or 0.
        self.first_started = 0.0

    def start(self) -> None:
        """Begin to log in, unless SSH is running or has just failed."""
        with self._lock:
            if self.is_running() or (self._process and time.monotonic() < self._started + _RESTART_INTERVAL):
                return
            if self._process:
                self._process.communicate()  # closes the pipe, which deletes the old directory
            self._folder = Path(tempfile.mkdtemp(prefix="clusterkit-ssh-", dir="/tmp"))  # a short path
            self._started = time.monotonic()
            self.first_started = self.first_started or self._started
            options = [*(f"-o{option}" for option in _OPTIONS), "-N", "-D", str(self._folder / "socks")]
            self._process = subprocess.Popen(
                ["/bin/sh", "-c", _WATCHED, self._folder, self.login[0], *options, *self.login[1:]],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # after Ctrl-C, a command still needs its connections to clean up
            )

    def is_running(self) -> bool:
        """Return whether SSH is logging in or has logged in."""
        return self._process is not None and self._process.poll() is None

    def is_first_login(self) -> bool:
        """Return whether SSH has not been restarted."""
        return self._started == self.first_started

    def is_ready(self) -> bool:
        """Return whether SSH has logged in."""
        return self.is_running() and (self._folder / "socks").exists()

    def open(self, address: Address, timeout: float) -> socket.socket:
        """Return a Unix socket that the host has connected to ``address`` within ``timeout`` seconds.

        Raises:
            ConnectionRefusedError, TimeoutError: as for a direct connection.
            TunnelError: any other failure.
        """
        if not self.is_ready():
            if self.is_running():
                raise TimeoutError(f"SSH to {self.host} timed out")
            raise self._error(self._log())
        logged, name = len(self._log()), address[0].encode("idna")
        request = _CONNECT + struct.pack(f"!{len(name) + 1}pH", name, address[1])
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(timeout)
            connection.connect(str(self._folder / "socks"))
            for message, size in zip((_GREETING, request), _REPLY_BYTES, strict=True):
                connection.sendall(message)
                if len(connection.recv(size)) != size:  # OpenSSH logs a failure, and sends no reply
                    raise self._error(self._log()[logged:])
            return connection.dup()

    def _log(self) -> str:
        with contextlib.suppress(FileNotFoundError):
            return (self._folder / "log").read_text(errors="replace")
        return ""

    def _error(self, output: str) -> OSError:
        if self.is_ready() and "administratively prohibited" in output:
            return ForbiddenError(f"no direct route, and sshd on {self.host} forbids forwarding: {REMEDIES}")
        if self.is_ready() and "Connection refused" in output:
            return ConnectionRefusedError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))
        cause = (
            ssh_errors.explain(output) or output.strip().rpartition("\n")[2] or "the connection was closed"
        )
        kind = BastionError if ssh_errors.may_be_bastion(output) else TunnelError
        return kind(f"SSH to {self.host}: {cause}")


def attach(client: socket.socket, forwarded: socket.socket) -> None:
    """Connect ``client`` to the result of `Tunnel.open`, over loopback because libraries set TCP options."""
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as near:
        near.connect(listener.getsockname())
        far, peer = listener.accept()
        while peer != near.getsockname():  # another local process
            far.close()
            far, peer = listener.accept()
        for end in (near, far):
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        near.settimeout(client.gettimeout())
        os.dup2(near.fileno(), client.fileno(), inheritable=False)  # a failed socket cannot connect again
    threading.Thread(target=_relay, args=(far, forwarded), daemon=True).start()


def _relay(client: socket.socket, server: socket.socket) -> None:
    with client, server:
        for end in (client, server):
            end.settimeout(None)
        replies = threading.Thread(target=_copy, args=(server, client), daemon=True)
        replies.start()
        _copy(client, server)
        replies.join()


def _copy(source: socket.socket, target: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)
