"""Connect to a cluster's servers directly where that works, and otherwise through SSH.

A loopback address, or one behind a bastion, may be another server when seen from here, so it gets only SSH.

`register` hooks `socket.connect` in this process, for the servers' addresses only. Every client library thus
keeps the real addresses, verifies certificates against them, and fails over as it does on a direct route.

Forwarded ports would break both Sentinel's addresses and the certificate checks.
"""

import _socket
import contextlib
import errno
import functools
import ipaddress
import selectors
import socket
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final
lazy from collections.abc import Iterable, Iterator, Mapping
lazy from pathlib import Path

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import operators
from clusterkit.ops.config.network import gateways
from clusterkit.ops.remote.tunnel import (
    REMEDIES,
    Address,
    BastionError,
    ForbiddenError,
    Tunnel,
    TunnelError,
    attach,
)
from clusterkit.ops.state.sharing import host_ssh
lazy from clusterkit.ops.config.host_requirements import HostFacts
lazy from clusterkit.ops.inventory.model import Cluster

#: Seconds for a TCP handshake before a command prefers SSH, and before it concludes that there is no route.
_PROBE_TIMEOUT, _CONNECT_TIMEOUT = 1.0, 5.0
#: Seconds for the first SSH login to a host, and the least that it gets once another host has answered.
_LOGIN_TIMEOUT, _LOGIN_GRACE = 30.0, 4.0
_GUIDE: Final = "docs/howto/hosts.md#hosts-behind-a-bastion"
_getaddrinfo: Final = socket.getaddrinfo
#: By state directory.
_networks: dict[Path, _Network] = {}


class _Network:
    """The servers of a cluster, and what this process has learned of the ways to them."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.gateways: dict[Address, tuple[str, ...]] = {}
        #: The addresses of machines that answered directly, and of those that are tried through SSH first.
        self.direct: set[str] = set()
        self.indirect: set[str] = set()
        self._tunnels: dict[str, Tunnel] = {}
        self._evaluated: set[str] = set()
        self._proxied: dict[str, bool] = {}
        self._lock = threading.Lock()
        self._first_login = 0.0

    def update(self, cluster: Cluster) -> None:
        self.cluster, self.gateways = cluster, gateways(cluster)

    def tunnels(self) -> dict[str, Tunnel]:
        """Return the tunnels by host, started or not. A host with a local connection has none."""
        with self._lock:
            if new := {host for hosts in self.gateways.values() for host in hosts} - self._evaluated:
                logins = host_ssh.logins(self.cluster, sorted(new))
                self._tunnels = self._tunnels | {host: Tunnel(host, login) for host, login in logins.items()}
                self._evaluated |= new
            return self._tunnels

    def is_ssh_only(self, server: Address) -> bool:
        """Return whether ``server`` is on the hosts' loopback, or the hosts are behind a bastion."""
        hosts = self.gateways.get(server, ())
        if not hosts or not self.tunnels().keys() >= set(hosts):  # this machine is one of the hosts
            return False
        if unknown := [host for host in hosts if host not in self._proxied]:
            self._proxied |= {host: host_ssh.is_proxied(self.tunnels()[host].login) for host in unknown}
        return any(self._proxied[host] for host in hosts) or _is_loopback(server[0])

    def answering(self, servers: Iterable[Address], timeout: float) -> Iterator[Address]:
        """Return `_answering` of those ``servers`` to which a direct connection is allowed."""
        return _answering([server for server in servers if not self.is_ssh_only(server)], timeout)

    def connect(self, client: socket.socket, address: Any, server: Address) -> None:
        """Connect ``client`` to ``server``, whose resolved form is ``address``."""
        timeout = client.gettimeout() or _LOGIN_TIMEOUT
        if self.is_ssh_only(server):
            attach(client, self.forward(server, timeout, time.monotonic() + timeout))
        else:
            self._connect_either_way(client, address, server, timeout)

    def _connect_either_way(
        self, client: socket.socket, address: Any, server: Address, timeout: float
    ) -> None:
        tunnel_error = None
        if server[0] in self.indirect:
            try:
                attach(client, self.forward(server, timeout, time.monotonic() + timeout))
            except TunnelError as error:
                tunnel_error = error
            else:
                return
        try:
            _socket.socket.connect(client, address)
        except OSError as error:
            is_refused = isinstance(error, ConnectionRefusedError)  # by a stopped server, or by a firewall
            if tunnel_error:
                raise tunnel_error from None
            try:
                attach(client, self.forward(server, timeout))
            except (ForbiddenError, ConnectionRefusedError) as refusal:
                raise error if is_refused else refusal from None
            except OSError:
                raise error from None
            if not is_refused:
                self.indirect.add(server[0])
        else:
            self.direct.add(server[0])

    def forward(self, server: Address, timeout: float, deadline: float = 0.0) -> socket.socket:
        """Return `Tunnel.open` of a host that reaches ``server``. Wait for a login until ``deadline``."""
        tunnels = self.tunnels()
        usable = [tunnels[host] for host in self.gateways.get(server, ()) if host in tunnels]
        # Only the other hosts' logins tell a dead host from a slow network.
        for tunnel in usable if self.direct or self._first_login else tunnels.values():
            tunnel.start()
        while any(self._is_awaited(tunnel, deadline) for tunnel in usable):
            if any(tunnel.is_ready() for tunnel in usable):
                break
            time.sleep(0.02)
        errors = []
        for tunnel in sorted(usable, key=Tunnel.is_ready, reverse=True):
            try:
                return tunnel.open(server, timeout)
            except OSError as error:
                errors.append(error)
        raise errors[0] if errors else TunnelError(f"no host that reaches {server[0]} uses SSH")

    def _is_awaited(self, tunnel: Tunnel, deadline: float) -> bool:
        """Return whether to wait for a login. A host's first login may outlast a client's ``deadline``."""
        now = time.monotonic()
        if not self._first_login and any(other.is_ready() for other in self.tunnels().values()):
            self._first_login = now - tunnel.first_started
        limit = _LOGIN_GRACE + 3 * self._first_login if self.direct or self._first_login else _LOGIN_TIMEOUT
        if tunnel.is_first_login():
            deadline = max(deadline, tunnel.first_started + limit)
        return tunnel.is_running() and now < deadline

    def try_ssh(self, silent: list[Address]) -> dict[Address, OSError]:
        """Prefer SSH for the ``silent`` servers' machines from now on. Return the errors where SSH fails."""
        errors = {}

        def attempt(server: Address) -> None:
            try:
                with contextlib.suppress(ConnectionRefusedError):  # the server is stopped
                    self.forward(server, _CONNECT_TIMEOUT).close()
                self.indirect.add(server[0])
            except OSError as error:
                errors[server] = error

        with ThreadPoolExecutor(max(len(silent), 1)) as pool:
            list(pool.map(attempt, silent))
        return errors

    def refuse_forbidden(self, errors: Mapping[Address, OSError], blocked: Iterable[Address] = ()) -> None:
        """Raise PreflightError for servers without forwarding that are ``blocked`` or have no route."""
        forbidden = {server for server, error in errors.items() if isinstance(error, ForbiddenError)}
        forbidden -= set(self.answering(forbidden.difference(blocked), _CONNECT_TIMEOUT))
        if forbidden:
            raise PreflightError(
                "nothing was changed; this machine can reach these ports only through SSH, but"
                " sshd forbids TCP forwarding:",
                [f"{self.gateways[name, port][0]}: {name}:{port}" for name, port in sorted(forbidden)],
                next_step=f"{REMEDIES}, which {self.cluster.command('up')} applies; see {_GUIDE}",
            )


def register(cluster: Cluster) -> None:
    """Register SSH as this process's fallback route to the servers of ``cluster``. Open no connection."""
    if cluster.on_hosts:
        _network(cluster)


def check(cluster: Cluster) -> None:
    """Open the tunnels now if no broker answers directly, so that no query spends its timeout on them.

    Raises:
        PreflightError: there is no direct route, and the bastion is down or sshd forbids forwarding.
    """
    if not cluster.on_hosts:
        return
    network = _network(cluster)
    # Of the cluster's own ports, the HTTP API admits the fewest networks.
    probed = [
        server
        for server in network.gateways
        if server[1] == cluster.ports.management or not cluster.own_broker
    ]
    if cluster.own_broker and not cluster.own_store:  # an existing store may need SSH although no broker does
        loopback = [server for server in network.gateways if _is_loopback(server[0])]
        network.refuse_forbidden(network.try_ssh(loopback))
    for server in network.answering(probed, _PROBE_TIMEOUT):
        network.direct.add(server[0])
        probed = [] if cluster.own_broker else [other for other in probed if other != server]
        if not probed:
            return
    errors = network.try_ssh(probed)
    network.refuse_forbidden(errors)
    if network.indirect:
        network.indirect |= {name for name, _ in network.gateways} - network.direct
    elif errors and not network.direct and all(isinstance(error, BastionError) for error in errors.values()):
        raise PreflightError(str(errors[probed[0]]), next_step=f"restore access to the bastion; see {_GUIDE}")


def preflight(cluster: Cluster, hosts: Mapping[str, HostFacts]) -> None:
    """Raise PreflightError unless this machine will reach the ports of ``hosts`` after a deployment."""
    if not cluster.on_hosts:
        return
    network, excluding = _network(cluster), operators.excluding(cluster, hosts)
    blocked, probed = [], []
    for server, (host, *_) in network.gateways.items():
        if host not in hosts or host not in network.tunnels() or server[0] != cluster.listen_address(host):
            continue
        if host in excluding or network.is_ssh_only(server):
            blocked.append(server)
        elif not operators.may_open(hosts[host]):  # otherwise silence proves nothing
            probed.append(server)
    silent = set(probed) - set(network.answering(probed, _PROBE_TIMEOUT))
    network.refuse_forbidden(network.try_ssh([*blocked, *silent]), blocked)


def needs_ssh(cluster: Cluster, addresses: list[Address]) -> bool:
    """Return whether none of the servers at ``addresses`` answers directly, but SSH reaches one."""
    if not cluster.on_hosts or any(_network(cluster).answering(addresses, _PROBE_TIMEOUT)):
        return False
    return len(_network(cluster).try_ssh(addresses)) < len(addresses)


def _network(cluster: Cluster) -> _Network:
    if socket.socket.connect in (_socket.socket.connect, _connect):
        socket.socket.connect = _connect  # type: ignore[method-assign,assignment]
        socket.getaddrinfo = _resolve
    else:
        warnings.warn("another library has replaced socket.connect, so no SSH tunnel is used", stacklevel=1)
    network = _networks.setdefault(cluster.state_dir, _Network(cluster))
    network.update(cluster)
    return network


def _connect(client: socket.socket, address: Any, /) -> None:
    is_tcp = client.family != socket.AF_UNIX and client.type == socket.SOCK_STREAM
    for network in reversed(list(_networks.values())) if is_tcp and client.gettimeout() != 0 else ():
        for name, port in network.gateways:
            if port == address[1] and (name == address[0] or address[0] in _addresses(name)):
                return network.connect(client, address, (name, port))
    return _socket.socket.connect(client, address)


def _resolve(host: Any, port: Any, *args: Any, **options: Any) -> Any:
    """Return `socket.getaddrinfo`, but keep a server's name that perhaps only the hosts can resolve."""
    networks = [network for network in list(_networks.values()) if (host, port) in network.gateways]
    unresolved = [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port))]
    if any(network.is_ssh_only((host, port)) for network in networks):
        return unresolved
    try:
        return _getaddrinfo(host, port, *args, **options)
    except socket.gaierror:
        if not networks:
            raise
        return unresolved


def _is_loopback(name: str) -> bool:
    addresses = (ipaddress.ip_address(str(address)) for address in _addresses(name))
    return any(address.is_loopback or address.is_unspecified for address in addresses)


@functools.cache
def _addresses(name: str) -> set[object]:
    with contextlib.suppress(socket.gaierror):
        return {entry[4][0] for entry in _getaddrinfo(name, None)}
    return set()


def _answering(addresses: Iterable[Address], timeout: float) -> Iterator[Address]:
    """Yield those ``addresses`` that accept or refuse a direct connection within ``timeout`` seconds."""
    answers = {0, errno.ECONNREFUSED}
    with contextlib.ExitStack() as stack, selectors.DefaultSelector() as selector:
        for address in addresses:
            connection = stack.enter_context(socket.socket())
            connection.settimeout(0)
            with contextlib.suppress(socket.gaierror):
                if connection.connect_ex(address) in {errno.EINPROGRESS, *answers}:
                    selector.register(connection, selectors.EVENT_WRITE, (connection, address))
        while selector.get_map() and (events := selector.select(timeout)):
            for key, _ in events:
                connection, address = selector.unregister(key.fileobj).data
                if connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) in answers:
                    yield address
