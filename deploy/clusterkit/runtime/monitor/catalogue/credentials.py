"""Certificates that expire or are not trusted, and rotations of passwords that are unfinished."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from clusterkit.runtime.monitor.catalogue import alerts
from clusterkit.runtime.monitor.catalogue.model import ALL, Area, Facts, Finding, Severity, entry
from clusterkit.runtime.monitor.catalogue.observations import Services
from clusterkit.runtime.remedies import Manual, Run

_UNREACHABLE: Final = ("broker-unreachable", "store-unreachable", "node-silent", "service-not-working")
#: Seconds that a server may need to open its ports.
_START: Final = 60
#: A TLS server -> its service. Flower's proxy has a check of its own.
_SERVICES: Final = {
    "amqp": "rabbitmq",
    "management": "rabbitmq",
    "results": "valkey",
    "sentinel": "valkey-sentinel",
}


@dataclass(frozen=True)
class Expiries:
    """The expiry times of the CA and of the certificates that servers presented at the time ``now``."""

    now: datetime
    renew_before: timedelta
    ca: datetime | None
    served: dict[str, datetime]
    """By the names of the servers that share it, such as "h1, h2 (amqp)"."""
    untrusted: str
    """The names of the servers whose issuer is not one of the cluster's CAs."""
    failed_handshakes: tuple[tuple[str, str, str], ...] = ()
    """The host, name and error of each server that accepts a connection, but no TLS handshake."""
    closed_ports: tuple[tuple[str, str, str], ...] = ()
    """The same for each that accepts no connection, although its host and its peers do."""

    def is_due(self, expiry: datetime | None) -> bool:
        """Return whether ``expiry`` is known, and near."""
        return bool(expiry and expiry - self.now < self.renew_before)


@dataclass(frozen=True)
class Rotations:
    """The rotations that are unfinished, and the clients that are connected with an old password."""

    unfinished: dict[str, tuple[str, ...]]
    """Such as "producer web" -> the arguments of the subcommand that finishes it."""
    clients: tuple[str, ...] = ()
    error: str = ""
    """Why the clients are unknown."""


def date(expiry: datetime) -> str:
    """Format ``expiry`` in UTC, to the minute."""
    return f"{expiry.astimezone(UTC):%Y-%m-%d %H:%M} UTC"


def relative(expiry: datetime, now: datetime) -> str:
    """Describe ``expiry`` as `in 3 days` or `5 hours ago`."""
    between = abs(expiry - now)
    days, hours = between // timedelta(days=1), between // timedelta(hours=1)
    amount = f"{days} days" if days > 1 else f"{hours} hours"
    return f"in {amount}" if expiry > now else f"{amount} ago"


def _renewal(facts: Facts) -> Run:
    expiries = facts[Expiries]
    # No certificate outlives its CA, so renewing only those would not help.
    return facts.setup.run("tls renew --new-ca" if expiries.is_due(expiries.ca) else "tls renew")


@entry(Area.CERTIFICATES, Run, explains=_UNREACHABLE, alerts=alerts.CERTIFICATE_EXPIRING)
def certificate_expires(facts: Facts) -> Iterator[Finding]:
    """The CA or a server's certificate has expired, or will within 60 days."""
    expiries = facts[Expiries]
    now, served = expiries.now, {f"of {names}": expiry for names, expiry in expiries.served.items()}
    for whose, expiry in {"authority": expiries.ca, **served}.items():
        if expiry and expiries.is_due(expiry):
            when = f"{'expires' if expiry > now else 'expired'} on {date(expiry)}, {relative(expiry, now)}"
            affects = () if expiry > now else ALL
            yield Finding(f"the certificate {whose} {when}", _renewal(facts), "certificates", affects=affects)


@entry(Area.CERTIFICATES, Run, explains=_UNREACHABLE, alerts=alerts.CERTIFICATE_EXPIRING)
def certificate_untrusted(facts: Facts) -> Iterator[Finding]:
    """A server presents a certificate that none of the cluster's CAs has issued."""
    if names := facts[Expiries].untrusted:
        what = f"{names} presents a certificate from an untrusted CA"
        yield Finding(what, _renewal(facts), "certificates", affects=ALL)


@entry(Area.SERVICES, Manual, no_alert="Only the status checks it.")
def handshake_fails(facts: Facts) -> Iterator[Finding]:
    """A broker or a result store runs, but cannot complete a TLS handshake."""
    running = {(service.host, service.name) for service in facts[Services].all if service.state == "running"}
    errors: dict[tuple[str, str], list[str]] = {}
    for host, server, error in facts[Expiries].failed_handshakes:
        if (key := (host, _SERVICES.get(server, ""))) in running:
            errors.setdefault(key, []).append(f"{server}: {error}")
    for (host, service), texts in errors.items():
        logs = facts.setup.logs(service)
        what = f"service {service} on {host} completes no TLS handshake ({'; '.join(texts)})"
        advice = f"read `{logs}`; if its certificate or key is damaged, run `{_renewal(facts)}`"
        yield Finding(what, Manual(advice), f"{service}@{host}", host)


@entry(Area.SERVICES, Manual, no_alert="Only the status checks it.", blocks=False)
def port_closed(facts: Facts) -> Iterator[Finding]:
    """A broker or a result store runs, but one of its ports accepts no connection."""
    started = {
        (service.host, service.name)
        for service in facts[Services].all
        if service.state == "running" and service.uptime > _START
    }
    for host, server, error in facts[Expiries].closed_ports:
        if (host, service := _SERVICES.get(server, "")) in started:
            what = f"service {service} on {host} runs, but accepts no connection ({server}, {error})"
            advice = (
                f"look for a rule that blocks the port, with `nft list ruleset` on {host} and in the"
                f" network's firewall; otherwise read `{facts.setup.logs(service)}`"
            )
            yield Finding(what, Manual(advice), f"{service}@{host}", host)


@entry(Area.CERTIFICATES, Manual, severity=Severity.REMARK)
def rotation_unfinished(facts: Facts) -> Iterator[Finding]:
    """The rotation of the CA or of a password is unfinished, so old exports are still valid."""
    for what, arguments in facts[Rotations].unfinished.items():
        advice = Manual(f"once every client has a new export, run `{facts.setup.run('', *arguments)}`")
        yield Finding(f"the rotation of {what} is unfinished, so old exports are still valid", advice, what)


@entry(Area.CERTIFICATES, Manual, severity=Severity.REMARK)
def client_outdated(facts: Facts) -> Iterator[Finding]:
    """A client is connected with a password from before a rotation, or the clients could not be listed."""
    rotations = facts[Rotations]
    if rotations.error:
        yield Finding(f"the outdated clients are unknown ({rotations.error})", Manual("try again"), "clients")
    for client in rotations.clients:
        yield Finding(client, Manual("restart it with a new export"), "clients")
