"""Until when the certificates of a cluster on hosts are good, and which of them are due.

    found = look(cluster)
    found.problems(), found.line(), found.to_json()
    due(found, pki.stored(directory))

Every server is asked, over TLS, for the certificate that it shows. The control machine's copy would not tell
of a host that the last rotation did not reach, nor of a server that still shows its old one.
"""

from __future__ import annotations

import socket
import ssl
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.config import cluster_files
from clusterkit.ops.state import pki
from clusterkit.ops.state.pki import DUE_BEFORE, RENEW_BEFORE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from typing import TypeAlias

    from clusterkit.ops.inventory.model import Cluster, Group
    from clusterkit.ops.state.pki import Pki

    #: Host, name and port of a server that shows a certificate.
    Server: TypeAlias = tuple[str, str, int]

#: Seconds a server has to answer. A host that is down costs the status so much, once: all are asked together.
_ANSWER: Final = 3.0
_AT_ONCE: Final = 32
_DAY: Final = timedelta(days=1)


@dataclass(frozen=True)
class Shown:
    """The certificate that a server of ``host`` shows; without an answer ``error`` says why there is none."""

    host: str
    server: str
    end: datetime | None = None
    trusted: bool = True
    """Whether an authority issued it that the cluster trusts."""
    error: str = ""


@dataclass(frozen=True)
class Certificates:
    """What the servers of a cluster show at the moment ``now``, and when the authority ends that issues."""

    authority: datetime | None
    """None: the control machine has no copy of it."""
    shown: tuple[Shown, ...]
    now: datetime
    command: str
    """What replaces certificates, such as `make cluster-rotate CLUSTER=lab`."""

    def ends(self) -> dict[str, datetime]:
        """Return, per host that answered, when the first of the certificates ends that it shows."""
        ends: dict[str, datetime] = {}
        for one in self.shown:
            if one.end:
                ends[one.host] = min(one.end, ends.get(one.host, one.end))
        return ends

    def strangers(self) -> list[Shown]:
        """Return what no authority issued that the cluster trusts: a rotation has not reached these."""
        return [one for one in self.shown if not one.trusted]

    def problems(self) -> list[str]:
        """Return a line for each that has ended or soon will, with the way out."""
        ending = self.authority is not None and self.authority - self.now < RENEW_BEFORE
        # A certificate ends with its authority at the latest: a new one would be no better.
        command = f"{self.command} AUTHORITY=1" if ending else self.command
        found = [f"the certificate authority {_said(self.authority, self.now)}: {command}"] if ending else []
        late = [one for one in self.shown if one.end and one.end - self.now < RENEW_BEFORE]
        found += [
            f"the certificate of {self._names(same)} {_said(end, self.now)}: {command}"
            for end, same in sorted(_by_end(late).items())
        ]
        if strangers := self.strangers():
            found.append(
                f"{self._names(strangers)} shows a certificate of an authority that is not trusted: {command}"
            )
        return found

    def _names(self, some: Iterable[Shown]) -> str:
        """Return the hosts; those of which other servers show another certificate, with the servers."""
        servers = defaultdict(list)
        for one in some:
            servers[one.host].append(one.server)
        return ", ".join(
            host
            if len(names) == sum(one.host == host for one in self.shown)
            else f"{host} ({', '.join(names)})"
            for host, names in servers.items()
        )

    def line(self) -> str:
        """Return the earliest end, whose it is, and the authority's: one line."""
        ends = self.ends()
        parts = []
        if ends:
            first = min(ends.values())
            hosts = [host for host, end in ends.items() if end == first]
            whose = "all hosts" if len(hosts) == len(ends) else ", ".join(hosts)
            parts.append(f"good until {_date(first)} ({whose})")
        if self.authority:
            parts.append(f"the authority until {_date(self.authority)}")
        unseen = [f"{one.host} {one.server}" for one in self.shown if not one.end]
        if unseen:
            parts.append(f"not seen: {', '.join(unseen)}")
        return "; ".join(parts)

    def to_json(self) -> dict[str, Any]:
        """Return it as JSON-safe values; times are ISO 8601 in UTC, days are whole ones that are left."""
        return {
            "authority": _good(self.authority, self.now),
            "hosts": [
                {
                    "host": one.host,
                    "server": one.server,
                    **_good(one.end, self.now),
                    "trusted": one.trusted,
                    "error": one.error,
                }
                for one in self.shown
            ],
        }


@dataclass(frozen=True)
class Due:
    """What is to be replaced at the moment ``now``, and what ends first of all."""

    hosts: tuple[str, ...]
    authority: bool
    """The authority, and with it every certificate; also to go on with a replacement that is under way."""
    whose: str
    end: datetime
    now: datetime

    def __bool__(self) -> bool:
        return bool(self.hosts) or self.authority

    def line(self) -> str:
        """Return one line that says it."""
        if self.authority:
            return "due: the certificate authority, and with it every certificate"
        if self.hosts:
            return f"due: the certificate of {', '.join(self.hosts)}"
        return (
            f"nothing is due; first to end: {self.whose}, on {_date(self.end)}, {_left(self.end, self.now)}"
        )


def due(found: Certificates, kept: Pki) -> Due:
    """Decide what is due: what ends within ``DUE_BEFORE``, as it is shown or as the control machine keeps it.

    Certificates of hosts without a server are deployed nowhere: they do not count.
    """
    ends = found.ends()
    for host in {one.host for one in found.shown} & kept.hosts.keys():
        ends[host] = min(kept.hosts[host].end, ends.get(host, kept.hosts[host].end))
    late = {host for host, end in ends.items() if end - found.now < DUE_BEFORE}
    late |= {one.host for one in found.strangers()}
    authority = kept.step != "settled" or kept.authority_end - found.now < DUE_BEFORE
    every = {"the authority": kept.authority_end}
    every |= {f"the certificate of {host}": end for host, end in ends.items()}
    whose, end = min(every.items(), key=lambda item: (item[1], item[0]))
    return Due(tuple(sorted(late)), authority, whose, end, found.now)


def require(cluster: Cluster) -> None:
    """Raise unless ``cluster`` has certificates.

    Raises:
        PreflightError: it is private to this machine.
    """
    if not cluster.tls:
        raise PreflightError(
            f"cluster {cluster.name!r} is private to this machine and has no certificates",
            next_step="CLUSTER= names another cluster",
        )


def due_of(cluster: Cluster) -> Due:
    """Ask what is due of ``cluster``; it takes neither Ansible nor the lock.

    The file of keys is read in any case: a timer that lacks the vault's password then fails in its first
    week, and not a year later.

    Raises:
        PreflightError: it has no certificates, or its keys cannot be read.
    """
    require(cluster)
    return due(_look(cluster), pki.stored(cluster.state_dir / "pki"))


def look(cluster: Cluster) -> Certificates | None:
    """Ask every server for its certificate; return None for a private cluster, which has none."""
    return _look(cluster) if cluster.tls else None


def _look(cluster: Cluster) -> Certificates:
    authorities = _authorities(cluster)
    with ThreadPoolExecutor(_AT_ONCE) as pool:
        shown = tuple(pool.map(lambda server: _ask(cluster, server, authorities), servers(cluster)))
    end = authorities[0].not_valid_after_utc if authorities else None
    return Certificates(end, shown, datetime.now(UTC), cluster.make("cluster-rotate"))


def servers(cluster: Cluster) -> list[Server]:
    """Return the servers that the control machine can reach, by host."""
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


def _ask(cluster: Cluster, server: Server, authorities: list[x509.Certificate]) -> Shown:
    host, name, port = server
    try:
        certificate = _presented(cluster.listen_address(host), port)
    except OSError as error:  # of TLS, too
        return Shown(host, name, error=error.strerror or str(error))
    trusted = not authorities or any(_issued(certificate, authority) for authority in authorities)
    return Shown(host, name, certificate.not_valid_after_utc, trusted)


def _presented(address: str, port: int) -> x509.Certificate:
    """Return a server's certificate, also one that nobody should trust any more: nothing is told to it."""
    # Without the system's authorities, which take a while to read.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with (
        socket.create_connection((address, port), timeout=_ANSWER) as plain,
        context.wrap_socket(plain) as encrypted,
    ):
        return x509.load_der_x509_certificate(encrypted.getpeercert(binary_form=True) or b"")


def _issued(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


def _authorities(cluster: Cluster) -> list[x509.Certificate]:
    """Return whom the cluster trusts: who issues, and, while it is replaced, the other one."""
    path = cluster.state_dir / cluster_files.CA_FILE
    return x509.load_pem_x509_certificates(path.read_bytes()) if path.exists() else []


def _by_end(some: Iterable[Shown]) -> Mapping[datetime, list[Shown]]:
    found: dict[datetime, list[Shown]] = defaultdict(list)
    for one in some:
        if one.end:
            found[one.end].append(one)
    return found


def _date(end: datetime) -> str:
    return f"{end.astimezone(UTC):%Y-%m-%d %H:%M} UTC"


def _left(end: datetime, now: datetime) -> str:
    """Return how long there is, or was, in words: in 12 days, 5 hours ago."""
    between = abs(end - now)
    days, hours = between // _DAY, between // timedelta(hours=1)
    amount = f"{days} days" if days > 1 else f"{hours} hours"
    return f"in {amount}" if end > now else f"{amount} ago"


def _said(end: datetime | None, now: datetime) -> str:
    if end is None:
        return ""
    return f"{'ends' if end > now else 'ended'} on {_date(end)}, {_left(end, now)}"


def _good(end: datetime | None, now: datetime) -> dict[str, Any]:
    if end is None:
        return {"good_until": None, "days_left": None}
    return {"good_until": end.astimezone(UTC).isoformat(), "days_left": (end - now) // _DAY}
