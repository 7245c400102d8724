"""Serves the cluster's metrics to Prometheus: ``python -m clusterkit.runtime.exporter OPTIONS.json``.

It runs beside Flower, with Flower's identity, and like it without the app's code.
"""

from __future__ import annotations

import base64
import contextlib
import hmac
import json
import logging
import os
import socket
import ssl
import sys
import threading
import time
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from socketserver import ThreadingMixIn
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

from prometheus_client import CollectorRegistry, make_wsgi_app
from redis.exceptions import RedisError

from clusterkit.runtime._config.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime._config.counters import EXPECTED
from clusterkit.runtime._config.x_death import DEAD_LETTERS
from clusterkit.runtime._store.connection import store_client
from clusterkit.runtime.services.metrics import Metrics

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    import redis

#: Seconds that the result store, the broker and other servers may take to answer, one after the other.
_ANSWER: Final = 2.0
#: Seconds between two looks at the certificates, and while one was never seen.
_LOOK: Final = 300.0
_SOON: Final = 5.0


class Broker:
    """RabbitMQ's HTTP API at ``url``, which has user and password in it and ends in `/api/`."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self._host, self._port, self._path = parts.hostname or "", parts.port, parts.path
        self._login = _login(parts.username or "", parts.password or "")

    def queues(self) -> list[dict[str, Any]]:
        """Return all queues.

        Raises:
            OSError, HTTPException: it does not answer, or with an error.
        """
        return self._ask("queues/%2F")

    def nodes(self) -> list[dict[str, Any]]:
        """Return the brokers, and what they have left; it raises what `queues` does."""
        return self._ask("nodes?columns=name,running,mem_alarm,disk_free_alarm,disk_free,mem_used,mem_limit")

    def query(self, path: str) -> Any:
        """Return the JSON body of ``path``, also of a health check that fails; None if there is none."""
        try:
            return self._ask(path, HTTPStatus.SERVICE_UNAVAILABLE)
        except (OSError, HTTPException, ValueError):
            return None

    def _ask(self, what: str, *accepted: HTTPStatus) -> list[dict[str, Any]]:
        with contextlib.closing(HTTPConnection(self._host, self._port, timeout=_ANSWER)) as connection:
            connection.request("GET", self._path + what, headers={"Authorization": self._login})
            answer = connection.getresponse()
            if answer.status not in (HTTPStatus.OK, *accepted):
                raise HTTPException(f"{answer.status} {answer.reason}")
            found: list[dict[str, Any]] = json.load(answer)
        return found


def _login(user: str, password: str) -> str:
    return f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"


class Certificates:
    """When the certificates end that the cluster's servers show; asked by a thread of its own."""

    def __init__(self, store: redis.Redis) -> None:
        self._store = store
        self.ends: dict[tuple[str, str], float] = {}

    def run(self, ca_file: str) -> None:
        """Look again and again."""
        while True:
            try:
                servers = json.loads(self._store.get(EXPECTED) or "{}").get("servers", [])
            except RedisError:
                servers = []
            ends = {(host, name): end_of(address, port, ca_file) for host, name, address, port in servers}
            known = {server: self.ends.get(server) if end is None else end for server, end in ends.items()}
            self.ends = {server: end for server, end in known.items() if end is not None}
            time.sleep(_LOOK if servers and len(self.ends) == len(ends) else _SOON)


def end_of(address: str, port: int, ca_file: str) -> float | None:
    """Return when a server's certificate ends, in seconds since 1970; None: it does not answer.

    It is 0 when it has ended, or is not by an authority in ``ca_file``.
    """
    context = ssl.create_default_context(cafile=ca_file)
    context.check_hostname = False  # whose it is does not matter here
    try:
        with (
            socket.create_connection((address, port), _ANSWER) as plain,
            context.wrap_socket(plain) as encrypted,
        ):
            return ssl.cert_time_to_seconds(str((encrypted.getpeercert() or {})["notAfter"]))
    except ssl.SSLCertVerificationError:
        return 0.0
    except OSError:
        return None


class _Server(ThreadingMixIn, WSGIServer):
    daemon_threads = True


class _Handler(WSGIRequestHandler):
    timeout = 15

    def log_message(self, *_: Any) -> None:
        """Say nothing of requests."""


def guarded(app: Any, users: dict[str, str]) -> Callable[..., Iterable[bytes]]:
    """Return the WSGI application ``app`` for ``users`` alone, name -> password."""
    logins = [_login(*user).encode() for user in users.items()]

    def answer(environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        given = environ.get("HTTP_AUTHORIZATION", "").encode("latin-1")
        if any(hmac.compare_digest(given, login) for login in logins):
            served: Iterable[bytes] = app(environ, start_response)
            return served
        start_response("401 Unauthorized", [("WWW-Authenticate", 'Basic realm="metrics"')])
        return [b""]

    return answer


def main() -> None:
    """Serve until the process is ended.

    ``options`` has ``address`` and ``port`` to listen on, ``users`` (name -> password) and ``broker_api``.
    """
    options = json.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))
    logging.basicConfig(format="[%(asctime)s: %(levelname)s] %(message)s", stream=sys.stderr)
    cluster = ClusterFile.load(os.environ[CONFIG_VARIABLE])
    store = store_client(cluster, retry_for=0, timeout=_ANSWER)
    certificates = Certificates(store)
    if cluster.ca_file:
        threading.Thread(target=certificates.run, args=(cluster.ca_file,), daemon=True).start()
    registry = CollectorRegistry()
    broker = Broker(options["broker_api"])
    collector: Any = Metrics(store, broker, (*cluster.queues, DEAD_LETTERS), certificates)
    registry.register(collector)
    app = guarded(make_wsgi_app(registry), options["users"])
    _Server.address_family = socket.AF_INET6 if ":" in options["address"] else socket.AF_INET
    make_server(options["address"], options["port"], app, _Server, _Handler).serve_forever()
