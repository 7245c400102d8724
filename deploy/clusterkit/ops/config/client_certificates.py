"""The certificates with which services and producers identify themselves to the brokers' AMQP port.

They have a CA of their own, because the cluster's CA also admits a broker's peers. They are derived from the
cluster's secrets and do not expire, like the passwords beside them. So they add no state, and are the same on
every control machine. An account's certificate changes with its password, and the CA with the Erlang cookie.
"""

import hmac
from datetime import UTC, datetime
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID

from clusterkit.ops.state.credentials.pki import x509_name
lazy from clusterkit.ops.state.credentials.secrets import Secrets

_CA_NAME: Final = "clusterkit client CA"
_START: Final = datetime(2025, 1, 1, tzinfo=UTC)
#: "No well-defined expiration date" (RFC 5280, 4.1.2.5).
_NEVER: Final = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)


def authority(secrets: Secrets) -> str:
    """Return the certificate of the CA in PEM."""
    constraints = x509.BasicConstraints(ca=True, path_length=0)
    return _certificate(secrets, _CA_NAME, _key(secrets, _CA_NAME), constraints)


def of(secrets: Secrets, role: str) -> str:
    """Return the certificate and the private key of the account ``role``, as one PEM text."""
    key = _key(secrets, f"{role}:{secrets.broker[role]}")
    usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return _certificate(secrets, role, key, usage) + private.decode()


def _key(secrets: Secrets, purpose: str) -> ec.EllipticCurvePrivateKey:
    digest = hmac.digest(secrets.erlang_cookie.encode(), f"client certificate\0{purpose}".encode(), "sha256")
    # 248 bits are always below the order of the curve.
    return ec.derive_private_key(int.from_bytes(digest[:31]) + 1, ec.SECP256R1())


def _certificate(
    secrets: Secrets, name: str, key: ec.EllipticCurvePrivateKey, extension: x509.ExtensionType
) -> str:
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509_name(name))
        .issuer_name(x509_name(_CA_NAME))
        .public_key(key.public_key())
        .serial_number(int.from_bytes(identifier.digest[:16]) + 1)
        .not_valid_before(_START)
        .not_valid_after(_NEVER)
        .add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
        .sign(_key(secrets, _CA_NAME), hashes.SHA256(), ecdsa_deterministic=True)
    )
    return certificate.public_bytes(serialization.Encoding.PEM).decode()
