"""The URLs of a broker or result store that clusterkit does not install: `broker_url` and `result_url`.

A malformed URL may have its password anywhere, so no error quotes any part of a URL.
"""

import ipaddress
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, Literal
from urllib.parse import quote, unquote, urlsplit

from pydantic import BeforeValidator, ValidationInfo

from clusterkit.ops.inventory.app_variables import SecretSource

GUIDE: Final = "docs/howto/existing-servers.md"
ServerGroup = Literal["brokers", "results"]
#: The key that replaces each host group.
URL_KEYS: Final[frozendict[ServerGroup, str]] = frozendict({"brokers": "broker_url", "results": "result_url"})
#: Key -> the key that it requires.
DEPENDENT_KEYS: Final = {
    "broker_api_url": "broker_url",
    "broker_ca_file": "broker_url",
    "result_ca_file": "result_url",
}
#: Key -> an example, and the default port of each scheme.
_FORMS: Final = frozendict(
    {
        "broker_url": ("amqps://USER:PASSWORD@HOST:5671/VHOST", {"amqps": 5671, "amqp": 5672}),
        "broker_api_url": ("https://HOST:15671", {"https": 443, "http": 80}),
        "result_url": ("rediss://USER:PASSWORD@HOST:6379/DATABASE", {"rediss": 6379, "redis": 6379}),
    }
)
KEYS: Final = tuple(_FORMS)
_ALIASES: Final = frozendict({"valkey": "redis", "valkeys": "rediss", "pyamqp": "amqp"})


@dataclass(frozen=True)
class Url:
    """A server's URL, decoded. ``path`` is the virtual host or the database."""

    scheme: str
    addresses: tuple[str, ...]
    """Each node as ``host:port``, followed by the path prefix of an HTTP API."""
    user: str = ""
    password: str = field(default="", repr=False)
    path: str = ""

    @property
    def tls(self) -> bool:
        """Whether the scheme asks for TLS."""
        return self.scheme in {"amqps", "https", "rediss"}

    @property
    def is_exposed(self) -> bool:
        """Whether the password and the tasks leave this machine without encryption."""
        hosts = (str(urlsplit(f"//{address}").hostname) for address in self.addresses)
        return not self.tls and not all(map(_is_loopback, hosts))

    @property
    def place(self) -> str:
        """The URL without its login, for messages."""
        return f"{self.scheme}://{','.join(self.addresses)}/{quote(self.path, safe='')}"


@dataclass(frozen=True)
class Existing:
    """What a deployment has read and learned of the existing servers. A URL is "" for an own server."""

    broker_url: str = field(default="", repr=False)
    broker_api_url: str = ""
    result_url: str = field(default="", repr=False)
    broker_ca: str = ""
    store_ca: str = ""
    """The names of the CA certificates in the state directory, or "" for the system's CAs."""
    administrator: bool = False
    """Whether the broker's login may create users."""
    store_replicas: int = 0
    """The number of the store's replicas that must confirm a write."""

    @property
    def broker(self) -> Url:
        """The parsed ``broker_url``."""
        return parse("broker_url", self.broker_url)

    @property
    def api(self) -> Url:
        """The parsed ``broker_api_url``, or else RabbitMQ's standard port on the broker's hosts."""
        if self.broker_api_url:
            return parse("broker_api_url", self.broker_api_url)
        scheme, port = ("https", 15_671) if self.broker.tls else ("http", 15_672)
        hosts = dict.fromkeys(address.rpartition(":")[0] for address in self.broker.addresses)
        return Url(scheme, tuple(f"{host}:{port}" for host in hosts))

    @property
    def store(self) -> Url:
        """The parsed ``result_url``."""
        return parse("result_url", self.result_url)

    @property
    def passwords(self) -> set[str]:
        """The passwords, as they are and as they appear in a URL."""
        passwords = [parse(key, url).password for key in URL_KEYS.values() if (url := getattr(self, key))]
        return {*passwords, *(quote(part, safe="") for part in passwords)} - {""}


def parse(key: str, text: str) -> Url:
    """Parse the value of the inventory key ``key``. Raise ValueError if clusterkit cannot use it."""
    first, *others = (_parse_one(key, url) for url in text.strip().split(";"))
    if others and key == "result_url":
        raise ValueError("must name one address, which leads to the primary")
    shared = (first.scheme, first.user, first.password, first.path)
    if any((other.scheme, other.user, other.password, other.path) != shared for other in others):
        raise ValueError("has several URLs that differ in more than host and port")
    return Url(first.scheme, tuple(url.addresses[0] for url in (first, *others)), *shared[1:])


def _parse_one(key: str, text: str) -> Url:
    example, ports = _FORMS[key]
    form = f"use the form {example}, and percent-encode any / : @ ; ? # or % in the login"
    try:
        parts = urlsplit(text)
        scheme, host, port = _ALIASES.get(parts.scheme, parts.scheme), parts.hostname, parts.port
    except ValueError:
        raise ValueError(f"is not a valid URL: {form}") from None
    if "sentinel" in scheme:
        raise ValueError("cannot use an existing Sentinel: name an address that always leads to the primary")
    if scheme not in ports or not host or "@" in parts.path or parts.fragment:
        raise ValueError(f"is not a valid URL: {form}")
    if parts.query:
        raise ValueError(
            "must have no options after `?`. TLS is always verified: for a private CA, set broker_ca_file or"
            " result_ca_file"
        )
    address = f"{f'[{host}]' if ':' in host else host}:{port or ports[scheme]}"
    user, password, path = (unquote(part or "") for part in (parts.username, parts.password, parts.path[1:]))
    if key == "broker_api_url":
        if "@" in parts.netloc:
            raise ValueError("must have no login: the API is used with the login of broker_url")
        return Url(scheme, (address + parts.path.rstrip("/").removesuffix("/api"),))
    if key == "broker_url" and not (user and password):
        raise ValueError(f"needs a user and a password (cloud logins such as IAM are not supported): {form}")
    if key == "result_url" and path and not path.isdecimal():
        raise ValueError(f"must end with the number of a database: {form}")
    return Url(scheme, (address,), user, password, path or ("/" if key == "broker_url" else "0"))


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _checked(value: Any, info: ValidationInfo) -> Any:
    if isinstance(value, dict):
        return SecretSource.model_validate(value)
    if not isinstance(value, str | SecretSource):
        raise ValueError("must be a URL, or the source of a secret such as {file: secrets.yml}")  # noqa: TRY004 - for pydantic
    if value and isinstance(value, str):
        parse(str(info.field_name), value)
    return value


ServerUrl = Annotated[str | SecretSource, BeforeValidator(_checked)]
