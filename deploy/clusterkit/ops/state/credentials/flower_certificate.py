"""The team's own certificate for Flower: the inventory's `flower_certificate`."""

import re
from dataclasses import dataclass, field
from typing import Final
lazy from collections.abc import Collection

lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.serialization import load_pem_private_key

KEY: Final = "flower_certificate"


@dataclass(frozen=True)
class OwnCertificate:
    """A certificate chain and its private key in PEM, and the DNS names for which nginx presents it."""

    pem: str = field(repr=False)
    names: tuple[str, ...]


def parse(pem: str, hosts: Collection[str]) -> OwnCertificate:
    """Check ``pem``. The names of the inventory's ``hosts`` keep the cluster's certificate, for commands.

    Raises:
        ValueError: nginx could not use it. The message does not quote ``pem``.
    """
    try:
        certificate, key = (
            x509.load_pem_x509_certificate(pem.encode()),
            load_pem_private_key(pem.encode(), None),
        )
        listed = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, TypeError, x509.ExtensionNotFound:
        raise ValueError(
            "must be a server's certificate chain and its unencrypted private key, in PEM"
        ) from None
    if key.public_key() != certificate.public_key():
        raise ValueError(
            "the private key is not that of the first certificate: check the files and their order"
        )
    names = tuple(
        name
        for name in listed.get_values_for_type(x509.DNSName)
        if name not in hosts and re.fullmatch(r"(\*\.)?[\w-]+(\.[\w-]+)*", name)
    )
    if not names:
        raise ValueError("needs a DNS name that is not a host of the inventory, such as flower.example.org")
    return OwnCertificate(pem, names)
