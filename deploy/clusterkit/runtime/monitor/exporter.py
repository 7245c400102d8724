"""Serve the cluster's metrics to Prometheus: `python -m clusterkit.runtime.services.exporter OPTIONS.json`.

The exporter runs next to Flower, uses Flower's credentials, and does not import the app.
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
import urllib.error
from http import HTTPStatus
from pathlib import Path
from socketserver import ThreadingMixIn
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote, urlsplit
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

from prometheus_client import CollectorRegistry, make_wsgi_app
from redis.exceptions import RedisError

from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE, ClusterFile
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.core.store import node_reports
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.monitor import quorum_members
from clusterkit.runtime.monitor.metrics import Metrics
from clusterkit.runtime.monitor.queue_watch import QueueWatch
from clusterkit.runtime.monitor.queues import statistics
from clusterkit.runtime.monitor.queues.statistics import Node, Queue
from clusterkit.runtime.monitor.rabbitmq_api import ERRORS, HttpApi

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    import redis

#: Seconds to wait for each request to the result store, the broker or another server.
_TIMEOUT: Final = 2.0
#: Seconds between certificate checks, and between retries while a certificate has never been read.
_CHECK_INTERVAL, _RETRY_INTERVAL = 300.0, 5.0


class Broker:
    """Reads RabbitMQ's HTTP API. `url` includes user and password, ends in `/api/`, and may be a `;` list."""

    def __init__(self, url: str, vhost: str, timeout: float = _TIMEOUT, ca_file: str = "") -> None:
        self.vhost = vhost
        ca = Path(ca_file).read_text(encoding="ascii") if ca_file else ""
        self._apis = []
        for parts in map(urlsplit, url.split(";")):
            prefix = parts.path.rpartition("/api/")[0]
            address = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{prefix}"
            login = unquote(parts.username or ""), unquote(parts.password or "")
            self._apis.append(HttpApi(address, login[0], login[1], ca, timeout=timeout))
        self._api, self._may_list_nodes = self._apis[0], True

    def queues(self) -> dict[str, Queue]:
        """Return the virtual host's queues. Raise one of `rabbitmq_api.ERRORS` if the request fails."""
        return statistics.read(self._list, self.vhost)

    def nodes(self) -> tuple[Node, ...]:
        """Return the broker nodes with their alarms and, if the login may see them, disk and memory use."""
        columns = (
            "name,running,partitions,mem_alarm,disk_free_alarm,disk_free,disk_free_limit,mem_used,mem_limit"
        )
        try:
            if self._may_list_nodes:
                return tuple(map(Node.from_api, self._list(f"nodes?columns={columns}")))
        except urllib.error.HTTPError as error:
            if error.code != HTTPStatus.UNAUTHORIZED:
                raise
        nodes = quorum_members.nodes_of(statistics.memberships(self.queues().values()), self.query)
        self._may_list_nodes = False  # the password is right, and the broker would log each refusal
        return tuple(map(Node.from_api, nodes))

    def _list(self, path: str) -> list[dict[str, Any]]:
        for _ in self._apis[1:]:
            api = self._api
            with contextlib.suppress(*ERRORS):
                return list(api.request("GET", path))
            self._api = self._apis[self._apis.index(api) - 1]
        return list(self._api.request("GET", path))

    def query(self, path: str) -> Any:
        """GET `path` and return the JSON body of a 200 or 503 response. Return None on any other outcome."""
        try:
            return self._api.query(path)
        except ERRORS:
            return None


def _login(user: str, password: str) -> str:
    return f"Basic {base64.b64encode(f'{user}:{password}'.encode()).decode()}"


class Certificates:
    """The expiry times of the servers' TLS certificates, refreshed by a background thread."""

    def __init__(self, store: redis.Redis) -> None:
        self._store = store
        self.expiries: dict[tuple[str, str], float] = {}

    def run(self, ca_file: str) -> None:
        """Refresh the expiry times in an endless loop. An unreachable server keeps its last known time."""
        while True:
            try:
                servers = node_reports.expected(self._store).get("servers", [])
            except RedisError:
                servers = []
            expiries = {
                (host, name): expiry_of(address, port, ca_file) for host, name, address, port in servers
            }
            known = {
                server: self.expiries.get(server) if expiry is None else expiry
                for server, expiry in expiries.items()
            }
            self.expiries = {server: expiry for server, expiry in known.items() if expiry is not None}
            time.sleep(
                _CHECK_INTERVAL if servers and len(self.expiries) == len(expiries) else _RETRY_INTERVAL
            )


def expiry_of(address: str, port: int, ca_file: str) -> float | None:
    """Return the Unix time at which a server's certificate expires, or None if the server is unreachable.

    Return 0 if the certificate has expired or was not issued by a CA in `ca_file`.
    """
    context = ssl.create_default_context(cafile=ca_file)
    context.check_hostname = False  # only the expiry matters here
    try:
        with (
            socket.create_connection((address, port), _TIMEOUT) as plain,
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
        """Suppress the access log."""


def with_basic_auth(app: Any, users: dict[str, str]) -> Callable[..., Iterable[bytes]]:
    """Wrap the WSGI application `app` in HTTP Basic authentication. `users` maps names to passwords."""
    logins = [_login(*user).encode() for user in users.items()]

    def authenticate(environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        given = environ.get("HTTP_AUTHORIZATION", "").encode("latin-1")
        if any(hmac.compare_digest(given, login) for login in logins):
            served: Iterable[bytes] = app(environ, start_response)
            return served
        start_response("401 Unauthorized", [("WWW-Authenticate", 'Basic realm="metrics"')])
        return [b""]

    return authenticate


def main() -> None:
    """Serve the metrics over HTTP forever, configured by the JSON file named on the command line."""
    options = json.loads(Path(sys.argv[1]).read_text(encoding="utf-8"))
    logging.basicConfig(format="[%(asctime)s: %(levelname)s] %(message)s", stream=sys.stderr)
    cluster = ClusterFile.load(os.environ[CONFIG_VARIABLE])
    store = store_client(cluster, retry_for=0, timeout=_TIMEOUT)
    certificates = Certificates(store)
    if ca_file := options.get("ca", cluster.ca_file):
        threading.Thread(target=certificates.run, args=(ca_file,), daemon=True).start()
    registry = CollectorRegistry()
    broker = Broker(options["broker_api"], cluster.vhost, ca_file=options.get("broker_ca", ""))
    threading.Thread(target=QueueWatch(store, broker).run, daemon=True).start()
    collector: Any = Metrics(
        store, broker, (*cluster.queues, DEAD_LETTERS), certificates, cluster.result_expires
    )
    registry.register(collector)
    app = with_basic_auth(make_wsgi_app(registry), options["users"])
    _Server.address_family = socket.AF_INET6 if ":" in options["address"] else socket.AF_INET
    make_server(options["address"], options["port"], app, _Server, _Handler).serve_forever()
