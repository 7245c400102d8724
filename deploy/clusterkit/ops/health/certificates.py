"""Check when the TLS certificates of a cluster expire, and which are due for renewal.

Each server is queried over TLS. The control machine's copies would not reveal a host that missed the last
rotation, or a server that still presents its old certificate.
"""

import socket
import ssl
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final
lazy from collections.abc import Iterable

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config.servers import CA_FILE
from clusterkit.ops.state.credentials import pki
from clusterkit.ops.state.credentials.pki import DUE_BEFORE, RENEW_BEFORE, Pki
from clusterkit.runtime.monitor.catalogue.credentials import Expiries, date, relative
lazy from clusterkit.ops.inventory.model import Cluster, Group

#: Host, server name and port.
type Server = tuple[str, str, int]

#: Seconds that a server has to reply. Servers are queried in parallel, so a status waits this long once.
_TIMEOUT: Final = 3.0
#: The same for a renewal, which must not miss the certificate of a busy server.
_RENEWAL_TIMEOUT: Final = 30.0
_MAX_THREADS: Final = 32
#: A timeout is not among them, because a busy server or the network may cause it.
_HANDSHAKE_ERRORS: Final = (ssl.SSLError, ConnectionResetError)
_DAY: Final = timedelta(days=1)


class _ClosedPortError(OSError):
    """No TCP connection was made. The kernel accepts one even for a busy server."""


@dataclass(frozen=True)
class ServedCertificate:
    """The certificate that a server on ``host`` presents. ``error`` is set if fetching it failed."""

    host: str
    server: str
    expiry: datetime | None = None
    trusted: bool = True
    """Whether the issuer is one of the cluster's CAs."""
    error: str = ""
    handshake_fails: bool = False
    """Whether the server has twice accepted the connection, and then ended the TLS handshake."""
    is_closed: bool = False
    """Whether a connection was refused, or its first packet got no answer."""


@dataclass(frozen=True)
class Certificates:
    """The certificates that a cluster's servers presented at the time ``now``."""

    ca_expiry: datetime | None
    """Expiry of the issuing CA; None if the control machine has no copy of it."""
    served: tuple[ServedCertificate, ...]
    now: datetime

    def expiries(self) -> dict[str, datetime]:
        """Map each host that replied to the earliest expiry time of the host's certificates."""
        expiries: dict[str, datetime] = {}
        for certificate in self.served:
            if certificate.expiry:
                expiries[certificate.host] = min(
                    certificate.expiry, expiries.get(certificate.host, certificate.expiry)
                )
        return expiries

    def untrusted(self) -> list[ServedCertificate]:
        """Return the certificates not signed by a CA that the cluster currently trusts."""
        return [certificate for certificate in self.served if not certificate.trusted]

    def observed(self) -> Expiries:
        """Return these certificates for the catalogue of problems."""
        served = {
            self._names(certificate for certificate in self.served if certificate.expiry == expiry): expiry
            for expiry in sorted({certificate.expiry for certificate in self.served if certificate.expiry})
        }
        failed = tuple((each.host, each.server, each.error) for each in self.served if each.handshake_fails)
        open_ports = [each for each in self.served if each.expiry]
        # If no host serves that port to this machine, or the host serves none, the cause is another.
        closed = tuple(
            (each.host, each.server, each.error)
            for each in self.served
            if each.is_closed
            and any(other.server == each.server for other in open_ports)
            and any(other.host == each.host for other in open_ports)
        )
        untrusted = self._names(self.untrusted())
        return Expiries(self.now, RENEW_BEFORE, self.ca_expiry, served, untrusted, failed, closed)

    def _names(self, certificates: Iterable[ServedCertificate]) -> str:
        servers = defaultdict(list)
        for certificate in certificates:
            servers[certificate.host].append(certificate.server)
        return ", ".join(
            host
            if len(names) == sum(certificate.host == host for certificate in self.served)
            else f"{host} ({', '.join(names)})"
            for host, names in servers.items()
        )

    def line(self) -> str:
        """Return a summary, such as `valid until DATE (all hosts); CA valid until DATE`.

        It names the hosts whose certificates expire first, and any servers that were unreachable.
        """
        expiries = self.expiries()
        parts = []
        if expiries:
            first = min(expiries.values())
            hosts = [host for host, expiry in expiries.items() if expiry == first]
            subject = "all hosts" if len(hosts) == len(expiries) else f"first to expire: {', '.join(hosts)}"
            parts.append(f"valid until {date(first)} ({subject})")
        if self.ca_expiry:
            parts.append(f"CA valid until {date(self.ca_expiry)}")
        unreachable = [
            f"{certificate.host} {certificate.server}"
            for certificate in self.served
            if not certificate.expiry
        ]
        if unreachable:
            parts.append(f"unreachable: {', '.join(unreachable)}")
        return "; ".join(parts)

    def to_json(self) -> dict[str, Any]:
        """Return a JSON-serialisable dict. Times are ISO 8601 in UTC; ``days_left`` is rounded down."""
        return {
            "ca": _expiry_json(self.ca_expiry, self.now),
            "hosts": [
                {
                    "host": certificate.host,
                    "server": certificate.server,
                    **_expiry_json(certificate.expiry, self.now),
                    "trusted": certificate.trusted,
                    "error": certificate.error,
                }
                for certificate in self.served
            ],
        }


@dataclass(frozen=True)
class Due:
    """The certificates due for renewal. ``subject`` names the one that expires first, at ``expiry``."""

    hosts: tuple[str, ...]
    ca: bool
    """Whether the CA, and so every certificate, must be replaced; also true during a CA rotation."""
    subject: str
    expiry: datetime
    now: datetime

    def __bool__(self) -> bool:
        return bool(self.hosts) or self.ca

    def line(self) -> str:
        """Return a line that names the certificates to renew. If none is due, name the next to expire."""
        if self.ca:
            return "due: the certificate authority and every certificate"
        if self.hosts:
            return f"due: the certificate of {', '.join(self.hosts)}"
        when = f"{date(self.expiry)}, {relative(self.expiry, self.now)}"
        return f"nothing is due; first to expire: {self.subject}, on {when}"


def due(found: Certificates, stored: Pki) -> Due:
    """Return the certificates that need renewal because they are untrusted or expire within 90 days.

    Both the servers' certificates (``found``) and the control machine's copies (``stored``) are checked.
    """
    expiries = found.expiries()
    for host in {certificate.host for certificate in found.served} & stored.hosts.keys():
        expiries[host] = min(stored.hosts[host].end, expiries.get(host, stored.hosts[host].end))
    expiring = {host for host, expiry in expiries.items() if expiry - found.now < DUE_BEFORE}
    expiring |= {certificate.host for certificate in found.untrusted()}
    ca = stored.step != "settled" or stored.ca_expiry - found.now < DUE_BEFORE
    candidates = {"the certificate authority": stored.ca_expiry}
    candidates |= {f"the certificate of {host}": expiry for host, expiry in expiries.items()}
    subject, expiry = min(candidates.items(), key=lambda item: (item[1], item[0]))
    return Due(tuple(sorted(expiring)), ca, subject, expiry, found.now)


def require(cluster: Cluster) -> None:
    """Raise PreflightError if ``cluster`` does not use TLS, and so has no certificates."""
    if not cluster.has_ca:
        raise PreflightError(
            f"cluster {cluster.name!r} has no certificates: it is private to this machine and uses no TLS",
            next_step="no action is needed; if you meant another cluster, pass --cluster NAME",
        )


def due_of(cluster: Cluster) -> Due:
    """Query the servers and return the certificates that need renewal. Does not lock the cluster.

    The cluster's private keys are read even if nothing needs renewal. A scheduled renewal job that lacks
    the Ansible Vault password thus fails on its first run, not when the certificates are about to expire.

    Raises:
        PreflightError: the cluster has no certificates, or its keys cannot be read.
    """
    require(cluster)
    return due(_query_all(cluster, _RENEWAL_TIMEOUT), pki.stored(cluster))


def check(cluster: Cluster) -> Certificates | None:
    """Fetch the certificate of every server. Return None if the cluster does not use TLS."""
    return _query_all(cluster, _TIMEOUT) if cluster.has_ca else None


def _query_all(cluster: Cluster, timeout: float) -> Certificates:
    cas = trusted_cas(cluster)
    with ThreadPoolExecutor(_MAX_THREADS) as pool:
        served = tuple(pool.map(lambda server: _query(cluster, server, cas, timeout), servers(cluster)))
    expiry = cas[0].not_valid_after_utc if cas else None
    return Certificates(expiry, served, datetime.now(UTC))


def servers(cluster: Cluster) -> list[Server]:
    """Return the TLS servers that the control machine can reach, ordered by host."""
    ports = cluster.ports
    found: dict[Group, dict[str, int]] = {
        "brokers": {"amqp": ports.amqp, "management": ports.management},
        "results": {"results": ports.results, **({"sentinel": ports.sentinel} if cluster.sentinel else {})},
        "monitors": {"flower": ports.flower},
    }
    return [
        (host, name, port)
        for host in cluster.hosts
        for group, named in found.items()
        if host in cluster.group(group)
        for name, port in named.items()
    ]


def _query(
    cluster: Cluster, server: Server, cas: list[x509.Certificate], timeout: float
) -> ServedCertificate:
    host, name, port = server
    fetch = partial(_presented, cluster.listen_address(host), port, timeout)
    try:
        try:
            certificate = fetch()
        except _HANDSHAKE_ERRORS:  # a server that is just stopping causes these once
            certificate = fetch()
    except OSError as error:
        text, fails = error.strerror or str(error), isinstance(error, _HANDSHAKE_ERRORS)
        return ServedCertificate(
            host, name, error=text, handshake_fails=fails, is_closed=isinstance(error, _ClosedPortError)
        )
    trusted = not cas or any(_issued(certificate, ca) for ca in cas)
    return ServedCertificate(host, name, certificate.not_valid_after_utc, trusted)


def _presented(address: str, port: int, timeout: float) -> x509.Certificate:
    """Fetch a server's certificate without verifying it; no data is sent to the server."""
    # Not create_default_context(): loading the system's CAs is slow.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        plain = socket.create_connection((address, port), timeout=timeout)
    except (ConnectionRefusedError, TimeoutError) as error:
        raise _ClosedPortError(f"port {port}: {error.strerror or error}") from error
    with plain, context.wrap_socket(plain) as encrypted:
        return x509.load_der_x509_certificate(encrypted.getpeercert(binary_form=True) or b"")


def _issued(certificate: x509.Certificate, ca: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(ca)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def trusted_cas(cluster: Cluster) -> list[x509.Certificate]:
    """Return the trusted CA certificates, the issuing CA first. There are two during a CA rotation."""
    path = cluster.state_dir / CA_FILE
    return x509.load_pem_x509_certificates(path.read_bytes()) if path.exists() else []


def _expiry_json(expiry: datetime | None, now: datetime) -> dict[str, Any]:
    if expiry is None:
        return {"expires": None, "days_left": None}
    return {"expires": expiry.astimezone(UTC).isoformat(), "days_left": (expiry - now) // _DAY}
