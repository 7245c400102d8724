"""Parse the URL of a Celery broker or result backend that clusterkit did not deploy, and connect to it."""

import contextlib
import ssl
from dataclasses import dataclass, field
from typing import Any, Final, Self
from urllib.parse import parse_qsl, quote, unquote, urlsplit
lazy from collections.abc import Iterator

import redis
from amqp.exceptions import AMQPError
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import MasterNotFoundError

from clusterkit.runtime.errors import BadInputError, ClusterUnreachableError
from clusterkit.runtime.masking.masker import masked

GUIDE: Final = "docs/howto/migrate.md"
#: Seconds to wait for a connection or a reply.
TIMEOUT: Final = 30.0
_PORTS: Final = frozendict({"redis": 6379, "rediss": 6379, "sentinel": 26379, "amqp": 5672, "amqps": 5671})
_ALIASES: Final = frozendict({"valkey": "redis", "valkeys": "rediss", "pyamqp": "amqp"})
_WITHOUT_TLS: Final = frozendict({"rediss": "redis", "amqps": "amqp"})
_TLS: Final = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_cert_reqs", "ssl_check_hostname")
#: Named after Celery's transport options.
_KEYS: Final = ("global_keyprefix", "sep", "unacked_key", "unacked_index_key")
_SENTINEL: Final = ("master_name", "sentinel_username", "sentinel_password")
_OPTIONS: Final = frozendict({"redis": _KEYS, "sentinel": _KEYS + _SENTINEL, "amqp": ("management_url",)})


@dataclass(frozen=True, repr=False)
class ServerUrl:
    """A parsed URL. `str` omits the login and the options. ``path`` is a Redis database or a virtual host."""

    scheme: str
    hosts: list[tuple[str, int]]
    username: str
    password: str
    path: str
    options: dict[str, str] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str, option: str) -> Self:
        """Parse the value of ``option``: one URL, or several that are separated by semicolons.

        Raises:
            BadInputError: the URL is invalid. The error quotes no part of it, which might be the password.
        """
        try:
            parts = [urlsplit(url) for url in text.strip().strip(";").split(";")]
            first = parts[0]
            scheme = _ALIASES.get(first.scheme, first.scheme)
            hosts = [(part.hostname or "localhost", part.port or _PORTS[scheme]) for part in parts]
            known = _OPTIONS[_WITHOUT_TLS.get(scheme, scheme)] + _TLS
            path = unquote(first.path[1:]) or "/" if "amqp" in scheme else str(int(first.path[1:] or 0))
            is_valid = all(
                part.scheme == first.scheme and "@" not in part.path + part.query + part.fragment
                for part in parts
            )
        except ValueError, KeyError:
            is_valid = False
        if not is_valid:
            raise BadInputError(
                f"{option} is not a valid URL with one of the schemes {', '.join(_PORTS)}",
                next_step=f"percent-encode any of / ? # ; @ in a password; see {GUIDE}",
            )
        options = {name: value for part in parts for name, value in parse_qsl(part.query)}
        if options.keys() - known:
            raise BadInputError(
                f"the URL of {option} has an unknown option", next_step=f"use only {', '.join(known)}"
            )
        if scheme == "sentinel" and "master_name" not in options:
            raise BadInputError(f"{option} names no Sentinel master", next_step="append ?master_name=NAME")
        return cls(scheme, hosts, unquote(first.username or ""), unquote(first.password or ""), path, options)

    def __str__(self) -> str:
        return f"{self.scheme}://{self.hosts[0][0]}:{self.hosts[0][1]}/{self.path}"

    @property
    def is_amqp(self) -> bool:
        """Whether the server is RabbitMQ."""
        return self.scheme.startswith("amqp")

    @property
    def secrets(self) -> list[str]:
        """The passwords in the URL."""
        return [secret for secret in (self.password, self.options.get("sentinel_password")) if secret]

    @property
    def tls(self) -> dict[str, Any]:
        """redis-py's TLS options, or {} without TLS. Unlike kombu's, the default verifies the server."""
        given = {name: self.options[name] for name in _TLS if name in self.options}
        if not (given or self.scheme in _WITHOUT_TLS):
            return {}
        verifies = given.get("ssl_cert_reqs", "").lower() not in {"none", "cert_none"}
        return given | {
            "ssl_cert_reqs": ssl.CERT_REQUIRED if verifies else ssl.CERT_NONE,
            "ssl_check_hostname": verifies and given.get("ssl_check_hostname", "").lower() != "false",
        }

    @property
    def kombu_url(self) -> str:
        """The URL for kombu, with its password. `celery_settings` has the options."""
        login = f"{quote(self.username, safe='')}:{quote(self.password, safe='')}@" if self.password else ""
        scheme, path = _WITHOUT_TLS.get(self.scheme, self.scheme), quote(self.path, safe="")
        hosts = (f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in self.hosts)
        return ";".join(f"{scheme}://{login}{host}/{path}" for host in hosts)

    @property
    def amqp_tls(self) -> dict[str, Any]:
        """py-amqp's form of `tls`."""
        tls = {name.removeprefix("ssl_"): value for name, value in self.tls.items()}
        if tls.pop("check_hostname", False):
            tls["server_hostname"] = self.hosts[0][0]
        return tls

    def celery_settings(self) -> dict[str, Any]:
        """Return the settings with which a Celery app sends control commands through `kombu_url`."""
        options: dict[str, Any] = {
            name: self.options[name] for name in (*_KEYS, "master_name") if name in self.options
        }
        options["sentinel_kwargs"] = self._sentinel_login | ({"ssl": True, **self.tls} if self.tls else {})
        return {
            "broker_url": self.kombu_url,
            "broker_use_ssl": (self.amqp_tls if self.is_amqp else self.tls) or False,
            "broker_transport_options": options,
            "control_queue_exclusive": self.is_amqp,  # RabbitMQ 4.3 refuses other transient queues
        }

    @property
    def _sentinel_login(self) -> dict[str, Any]:
        return {name: self.options.get(f"sentinel_{name}") for name in ("username", "password")}

    def redis(self, **options: Any) -> Any:
        """Return a client of the Redis server, or of the master that the Sentinels name, with ``options``."""
        common: dict[str, Any] = {"socket_timeout": TIMEOUT, "protocol": 2, "retry": Retry(NoBackoff(), 0)}
        common |= {"ssl": True, **self.tls} if self.tls else {}
        own: dict[str, Any] = {"username": self.username or None, "password": self.password or None}
        own |= {"db": int(self.path), **options}
        if self.scheme != "sentinel":
            return redis.Redis(*self.hosts[0], **common | own)
        sentinels: Any = redis.Sentinel(self.hosts, sentinel_kwargs=common | self._sentinel_login)
        return sentinels.master_for(self.options["master_name"], **common | own)

    @contextlib.contextmanager
    def errors(self) -> Iterator[None]:
        """Raise `ClusterUnreachableError`, without any password, if a request to this server fails."""
        try:
            yield
        except (OSError, AMQPError, redis.RedisError) as error:
            reason = masked(str(error) or type(error).__name__, self.secrets)
            if isinstance(error, MasterNotFoundError):  # redis-py's text lists every connection option
                reason = "no Sentinel named the master; check its name, and the Sentinels' login and TLS"
            raise ClusterUnreachableError(
                f"a request to {self} failed: {reason}",
                next_step="check the URL and the server, then run the same command to resume",
            ) from None
