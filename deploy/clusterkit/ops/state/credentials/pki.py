"""A cluster's private certificate authority (CA), and one certificate per host.

A host's certificate is valid for both client and server use, because broker nodes connect to each other.
All keys and certificates are saved together (`keystore`), so a crash cannot mismatch them.

The CA is rotated in steps. Each step is deployed to all hosts before the next, so that every host always
trusts every certificate in use. The step is saved, so the loop below also resumes after an interruption:

    pki = rotate(cluster, identities, ca=True)
    while pki.step != "settled":
        deploy(pki)
        pki = advance(cluster, identities, pki)

The CA has no X.509 name constraints, because they could not be extended for hosts that are added later.
Only the cluster and its clients trust the CA.
"""

import ipaddress
import secrets
from dataclasses import asdict, dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import cached_property
from typing import Any, Final, Literal, get_args
lazy from collections.abc import Callable, Collection, Mapping
lazy from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from clusterkit.ops.common.errors import PreflightError
from clusterkit.ops.state.credentials import keystore
from clusterkit.ops.state.credentials.vault import write_private
lazy from clusterkit.ops.inventory.model import Cluster

#: The step of a CA rotation. "settled": none in progress. "trust": the new CA is trusted, the old one issues.
#: "issue": the new CA has issued all certificates, the old one is still trusted. "drop": it no longer is.
Step = Literal["settled", "trust", "issue", "drop"]

CA_LIFETIME: Final = timedelta(days=10 * 365)
#: The maximum that browsers have accepted from public CAs in recent years.
CERTIFICATE_LIFETIME: Final = timedelta(days=397)
#: A certificate that expires sooner is a status problem, and the next deployment renews it.
RENEW_BEFORE: Final = timedelta(days=60)
#: A certificate that expires sooner is due for renewal; a weekly timer gets four tries before RENEW_BEFORE.
DUE_BEFORE: Final = timedelta(days=90)

#: Certificates are backdated by this much, because a host's clock may be behind.
_CLOCK_SKEW = timedelta(hours=1)
#: X.520's limit on a common name's length, in characters.
_MAX_COMMON_NAME = 64
_CA_FIELD: Final = "authority"


@dataclass(frozen=True)
class Identity:
    """The DNS names and IP addresses that a host's certificate is valid for."""

    names: tuple[str, ...]
    addresses: tuple[str, ...] = ()


@dataclass(frozen=True)
class Certificate:
    """A certificate and its private key in PEM. An old CA that no longer signs has an empty key."""

    certificate: str
    key: str = field(default="", repr=False)

    @cached_property
    def parsed(self) -> x509.Certificate:
        """The certificate as a ``cryptography`` object."""
        return x509.load_pem_x509_certificate(self.certificate.encode())

    @property
    def end(self) -> datetime:
        """The time at which the certificate expires."""
        return self.parsed.not_valid_after_utc

    def private_key(self) -> ec.EllipticCurvePrivateKey:
        """Return the parsed private key."""
        key = serialization.load_pem_private_key(self.key.encode(), password=None)
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise TypeError(
                "the certificate's private key has an unsupported type: expected an elliptic curve key"
            )
        return key


@dataclass(frozen=True)
class Pki:
    """The trusted CAs and each host's certificate and key, with the current step of any CA rotation."""

    ca: str
    """The CA certificates in PEM: one, or two during a CA rotation."""
    ca_path: Path
    """A file with ``ca``, for clients on the control machine."""
    hosts: Mapping[str, Certificate]
    step: Step
    """The step to deploy to every host before calling ``advance``; "settled" if there is no rotation."""

    @property
    def ca_expiry(self) -> datetime:
        """The time at which the issuing CA expires (UTC)."""
        return x509.load_pem_x509_certificates(self.ca.encode())[0].not_valid_after_utc

    def expires(self) -> dict[str, datetime]:
        """Return the expiry time (UTC) of each host's certificate. No certificate outlives the CA."""
        return {name: host.end for name, host in self.hosts.items()}


def _ca_path(cluster: Cluster) -> Path:
    return cluster.state_dir / "pki" / "ca.pem"


def ensure(cluster: Cluster, identities: Mapping[str, Identity], *, now: datetime | None = None) -> Pki:
    """Return the cluster's certificates, reissuing any that are missing, expiring or outdated.

    A certificate is outdated if its host's names or addresses changed. Certificates of hosts not in
    ``identities`` are deleted, but stay valid until the CA is rotated. Changes are saved only if this command
    holds the cluster lock.

    Raises:
        PreflightError: the vault file is damaged, outdated or lost, its password is missing or wrong, or the
            CA has expired. Nothing was changed.
    """
    return _change(lambda state, _: state, cluster, identities, now)


def stored(cluster: Cluster) -> Pki:
    """Return the cluster's certificates without renewing any, even if they have expired.

    Raises:
        PreflightError: the vault file has no CA or is damaged, or the vault password is unusable.
    """
    storage = keystore.Section(cluster, "ca")
    with storage.opened() as file:
        if not file.content:
            raise PreflightError(
                f"{storage.path} does not exist yet", next_step="run clusterkit up to create it"
            )
        state = _read(file.content, storage)
    return Pki(ca=state.bundle, ca_path=_ca_path(cluster), hosts=state.hosts, step=state.step)


def rotate(
    cluster: Cluster, identities: Mapping[str, Identity], *, ca: bool = False, now: datetime | None = None
) -> Pki:
    """Give every host a new certificate and key. If ``ca`` is true, start or resume replacing the CA.

    Normally, a new CA signs certificates only after all hosts trust it (see `advance`). If the old CA has
    expired, the new CA signs them immediately. Raises the same errors as `ensure`.
    """
    return _change(_ca_rotated if ca else lambda state, _: replace(state, hosts={}), cluster, identities, now)


def renew(
    cluster: Cluster,
    identities: Mapping[str, Identity],
    hosts: Collection[str],
    *,
    now: datetime | None = None,
) -> Pki:
    """Reissue the certificates of ``hosts`` with new keys. Raises the same errors as ``ensure``."""

    def without(state: _State, _: datetime) -> _State:
        return replace(
            state, hosts={name: existing for name, existing in state.hosts.items() if name not in hosts}
        )

    return _change(without, cluster, identities, now)


def advance(
    cluster: Cluster, identities: Mapping[str, Identity], deployed: Pki, *, now: datetime | None = None
) -> Pki:
    """Move a CA rotation to its next step, and return the certificates to deploy for that step.

    Call this once every host has the certificates ``deployed``. Calling it twice with the same certificates
    advances only once. Raises the same errors as ``ensure``.
    """

    def next_step(state: _State, _: datetime) -> _State:
        return state.next() if (state.step, state.bundle) == (deployed.step, deployed.ca) else state

    return _change(next_step, cluster, identities, now)


@dataclass(frozen=True)
class _State:
    """A cluster's saved certificates and the ``step`` of any CA rotation. ``ca`` signs new certificates."""

    step: Step
    ca: Certificate
    other: Certificate | None = None
    """The second trusted CA: the new one in step "trust", the old one without its key in step "issue"."""
    hosts: Mapping[str, Certificate] = field(default_factory=dict)

    @property
    def bundle(self) -> str:
        return self.ca.certificate + (self.other.certificate if self.other else "")

    def next(self) -> _State:
        """Return the state after one more step of a CA rotation. `Step` describes the steps."""
        if self.step == "trust" and self.other:
            return _State("issue", self.other, Certificate(self.ca.certificate))
        return replace(self, step="drop" if self.step == "issue" else "settled", other=None)


def _ca_rotated(state: _State, now: datetime) -> _State:
    if state.step == "settled":
        state = replace(state, step="trust", other=_new_ca(now))
    if state.step == "trust" and state.ca.end <= now:
        state = state.next()
    return state


def _change(
    change: Callable[[_State, datetime], _State],
    cluster: Cluster,
    identities: Mapping[str, Identity],
    now: datetime | None,
) -> Pki:
    """Apply ``change`` to the stored certificates, issue missing ones, and save atomically under a lock."""
    now = (now or datetime.now(UTC)).replace(microsecond=0)
    storage = keystore.Section(cluster, "ca")
    ca_path = _ca_path(cluster)
    with storage.opened() as file:
        state = _read(file.content, storage) if file.content else _initial_state(storage.path, ca_path, now)
        state = change(state, now)
        state = replace(state, hosts=_issued(state, identities, now, cluster))
        file.save(_to_yaml(state))
        # A read-only command does not save the CA of a new cluster, so it writes no certificate.
        if file.content and (not ca_path.exists() or ca_path.read_bytes() != state.bundle.encode()):
            ca_path.parent.mkdir(mode=0o700, exist_ok=True)
            write_private(ca_path, state.bundle.encode())
    return Pki(ca=state.bundle, ca_path=ca_path, hosts=state.hosts, step=state.step)


def _initial_state(path: Path, ca_path: Path, now: datetime) -> _State:
    if ca_path.exists():
        raise PreflightError(
            f"{ca_path} exists, but the CA's private key is missing from {path}",
            next_step=f"restore {path} from a backup; or, if no host has certificates yet, remove {ca_path}",
        )
    return _State("settled", _new_ca(now))


def _to_yaml(state: _State) -> dict[str, Any]:
    return {
        "step": state.step,
        _CA_FIELD: asdict(state.ca),
        "other": state.other and asdict(state.other),
        "hosts": {name: asdict(host) for name, host in state.hosts.items()},
    }


def _read(content: Mapping[str, Any], store: keystore.Section) -> _State:
    step: Any = content.get("step")
    other, hosts = content.get("other"), content.get("hosts")
    if step not in get_args(Step) or (other is not None) != (step in {"trust", "issue"}):
        raise store.damaged("the CA rotation's saved `step` is invalid, or does not match the stored CAs")
    if not isinstance(hosts, dict):
        raise store.damaged("its `hosts` entry is not a mapping of host names to certificates")
    return _State(
        step,
        _certificate(content.get(_CA_FIELD), "the CA", store),
        None if other is None else _certificate(other, "the second CA", store, key=step == "trust"),
        {name: _certificate(entry, name, store) for name, entry in hosts.items()},
    )


def _certificate(entry: Any, name: str, store: keystore.Section, *, key: bool = True) -> Certificate:
    try:
        certificate = Certificate(entry["certificate"], entry["key"])
        public = certificate.parsed.public_key()
        matches = not key or certificate.private_key().public_key() == public
    except LookupError, TypeError, AttributeError, ValueError, UnsupportedAlgorithm:
        # Drop the library's error, which may quote the file.
        raise store.damaged(
            f"the TLS certificate or key of {name} cannot be read: it is missing or invalid"
        ) from None
    if not matches:
        raise store.damaged(f"the key of {name} does not match its certificate")
    return certificate


def _issued(
    state: _State, identities: Mapping[str, Identity], now: datetime, cluster: Cluster
) -> dict[str, Certificate]:
    if state.ca.end <= now:
        raise PreflightError(
            f"the certificate authority of cluster {cluster.name!r} expired on {state.ca.end:%Y-%m-%d}",
            next_step="clusterkit tls renew --new-ca",
        )
    return {
        name: existing
        if (existing := state.hosts.get(name)) and _is_reusable(existing, identity, state.ca, now)
        else _issue(name, identity, state.ca, now)
        for name, identity in identities.items()
    }


def _is_reusable(certificate: Certificate, identity: Identity, ca: Certificate, now: datetime) -> bool:
    try:
        certificate.parsed.verify_directly_issued_by(ca.parsed)
    except ValueError, InvalidSignature:
        return False
    names = certificate.parsed.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return set(names) == set(_names(identity)) and (
        certificate.end - now >= RENEW_BEFORE or certificate.end >= _expiry(ca, now)
    )


def _names(identity: Identity) -> list[x509.GeneralName]:
    return [
        *(x509.DNSName(name) for name in dict.fromkeys(identity.names)),
        *(x509.IPAddress(ipaddress.ip_address(address)) for address in dict.fromkeys(identity.addresses)),
    ]


def _expiry(ca: Certificate, now: datetime) -> datetime:
    return min(now + CERTIFICATE_LIFETIME, ca.end)


def _new_ca(now: datetime) -> Certificate:
    key = ec.generate_private_key(ec.SECP256R1())
    # The name must be unique: when two CAs are trusted, a verifier finds the issuer by name.
    name = x509_name(f"clusterkit CA {now:%Y-%m-%d} {secrets.token_hex(4)}")
    builder = (
        _builder(name, key.public_key(), now, now + CA_LIFETIME)
        .issuer_name(name)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
    )
    return _signed(builder, key, key)


def _issue(name: str, identity: Identity, ca: Certificate, now: datetime) -> Certificate:
    key, issuer = ec.generate_private_key(ec.SECP256R1()), ca.parsed
    builder = (
        _builder(x509_name(name), key.public_key(), now, _expiry(ca, now))
        .issuer_name(issuer.subject)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]),
            critical=False,
        )
        .add_extension(x509.SubjectAlternativeName(_names(identity)), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(
                issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
            ),
            critical=False,
        )
    )
    return _signed(builder, key, ca.private_key())


def x509_name(common_name: str) -> x509.Name:
    """Return the subject that has only ``common_name``, cut to the longest length allowed."""
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:_MAX_COMMON_NAME])])


def _builder(
    name: x509.Name, key: ec.EllipticCurvePublicKey, now: datetime, end: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(name)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(end)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _signed(
    builder: x509.CertificateBuilder, key: ec.EllipticCurvePrivateKey, signer: ec.EllipticCurvePrivateKey
) -> Certificate:
    return Certificate(
        builder.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM).decode(),
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        ).decode(),
    )
