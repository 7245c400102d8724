"""Protect against server-side request forgery (SSRF) by resolving host names to public addresses only."""

from __future__ import annotations

import ipaddress
import socket

# The length of the longest URL that the crawler accepts, in characters.
MAX_URL = 1000
# Global unicast (RFC 4291). Excludes ranges that could embed a private IPv4 address: ::ffff:0:0/96, NAT64.
PUBLIC_IPV6 = ipaddress.IPv6Network("2000::/3")
# 6to4 (deprecated by RFC 7526) lies inside 2000::/3 but also embeds an IPv4 address.
SIX_TO_FOUR = ipaddress.IPv6Network("2002::/16")


class AddressRefusedError(Exception):
    """The host resolves only to addresses that are not public."""


def is_public(address: str) -> bool:
    """Return whether `address` is public: not private, loopback, link-local or multicast."""
    ip = ipaddress.ip_address(address)
    if ip.is_multicast or not ip.is_global:
        return False
    return not isinstance(ip, ipaddress.IPv6Address) or (ip in PUBLIC_IPV6 and ip not in SIX_TO_FOUR)


def resolve(host: str, port: int, *, allow_private: bool = False) -> list[str]:
    """Return the public IP addresses of `host`, or all its addresses if `allow_private` is set.

    Connect to a returned address, because the name could resolve differently next time (DNS rebinding).
    Raise `AddressRefusedError` if no address is allowed, or `OSError` if the name does not resolve.
    """
    try:
        entries = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except UnicodeError as error:  # a label exceeds the DNS length limit
        raise OSError(f"{host[:100]}: not a host name: {error}") from None
    addresses = list(dict.fromkeys(str(entry[4][0]) for entry in entries))
    allowed = [address for address in addresses if allow_private or is_public(address)]
    if not allowed:
        message = f"{host} is at {', '.join(addresses)}: not a public address (allow_private permits it)"
        raise AddressRefusedError(message)
    return allowed
