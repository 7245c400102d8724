"""How each role connects to the broker and the result store, and what clusterkit may manage on them."""

import re
from dataclasses import dataclass, field
from typing import Final
from urllib.parse import quote
lazy from pathlib import Path

from clusterkit.ops.state.credentials.secrets import NUMBERED, Secrets
from clusterkit.runtime.contract.cluster_file import NODE, OWN_PRODUCERS, PRODUCER, SCALER
lazy from clusterkit.ops.inventory.model import Cluster
lazy from clusterkit.ops.inventory.model.cluster import Group
lazy from clusterkit.ops.inventory.model.existing import Url

#: Roles whose cluster file is copied to hosts. Producer and operator files stay on the control machine.
ROLES_ON_HOSTS: Final = ("worker", "scheduler", "flower", "retry")
#: The CA certificate, in the cluster's home on hosts and in the state directory on the control machine.
CA_FILE: Final = "ca.pem"
#: Sentinel's master name for the replicated result store.
RESULT_MASTER: Final = "results"


@dataclass(frozen=True)
class Endpoint:
    """The addresses of one server's nodes, with one role's login and the CA to verify them with."""

    scheme: str
    addresses: tuple[str, ...]
    """Each node as ``host:port``."""
    user: str
    password: str = field(repr=False)
    ca_file: str
    """The path of the CA certificate where the role runs, or "" for the system's CAs or no TLS."""
    path: str = ""

    @property
    def url(self) -> str:
        """The nodes' URLs with the login, separated by ``;``."""
        login = f"{quote(self.user, safe='')}:{quote(self.password, safe='')}"
        return ";".join(f"{self.scheme}://{login}@{address}/{self.path}" for address in self.addresses)

    @property
    def origins(self) -> list[str]:
        """The nodes' URLs without login and path."""
        return [f"{self.scheme}://{address}" for address in self.addresses]


@dataclass(frozen=True)
class Servers:
    """A cluster's broker and result store. A ``role`` names a service, a producer or an external node."""

    cluster: Cluster
    secrets: Secrets

    @property
    def vhost(self) -> str:
        """The only virtual host that a deployment changes."""
        return self.secrets.scope.vhost

    @property
    def owned_users(self) -> str:
        """A regular expression for the broker users that a deployment may delete if they are obsolete."""
        prefix = self.secrets.scope.user_prefix
        rotated = f"({'|'.join(OWN_PRODUCERS.values())})({NUMBERED}[0-9]+)?"
        return f"{re.escape(prefix)}.+" if prefix else f"({PRODUCER}|{NODE}|{SCALER})[^.]+|{rotated}"

    @property
    def shared_login(self) -> bool:
        """Whether every role uses the login of `broker_url`, because that login cannot create users."""
        return bool(self.secrets.existing.broker_url) and not self.secrets.existing.administrator

    @property
    def authorities(self) -> dict[str, str]:
        """File name -> PEM text of the existing servers' CAs."""
        names = filter(None, (self.secrets.existing.broker_ca, self.secrets.existing.store_ca))
        return {name: (self.cluster.state_dir / name).read_text(encoding="ascii") for name in names}

    def lost_separation(self) -> list[str]:
        """Return what the roles can do to each other because they share a login."""
        broker = (
            "the login of broker_url is no administrator, so workers, Flower and every producer share it:"
            " each can read, delete and send any task and change policies, whatever `producers` grants, and"
            " no export can be revoked by itself"
        )
        store = (
            "workers, Flower and every producer share the login of result_url: each can read and write any"
            " result, revoke tasks and change the schedule, whatever `producers` grants"
        )
        return [*([broker] if self.shared_login else []), *([] if self.cluster.own_store else [store])]

    def user(self, role: str) -> str:
        """Return the name of the broker user of ``role``."""
        return self._login(role)[0]

    def users(self, role: str) -> dict[str, str]:
        """Return name -> password for the broker users to create for ``role``. A rotation adds one."""
        accepted = {} if self._uses_given_login(role) else self.secrets.accepted("broker", role)
        return {self.secrets.scope.user_prefix + user: password for user, password in accepted.items()}

    def broker(self, role: str) -> Endpoint:
        """Return the brokers' AMQP endpoint.

        Services on hosts get one DNS name that resolves to all brokers: py-amqp tries each address within
        milliseconds, whereas a Celery worker given a list of URLs stalls on a dead broker. Other machines
        cannot resolve that name, so they get a list, which an external node resolves the name from (`join`).
        """
        cluster, ca_file, login = self.cluster, self._ca_file(role), self._login(role)
        if (given := self.secrets.existing).broker_url:
            return self._existing(role, given.broker, login, given.broker_ca, quote(self.vhost))
        addresses = self._addresses("brokers", cluster.ports.amqp)
        if cluster.on_hosts and role in ROLES_ON_HOSTS:
            addresses = (f"{cluster.internal_name('brokers')}:{cluster.ports.amqp}",)
        return Endpoint("amqps" if ca_file else "amqp", addresses, *login, ca_file, quote(self.vhost))

    def api(self, role: str) -> Endpoint:
        """Return the brokers' HTTP API."""
        login = self._login(role)
        if (given := self.secrets.existing).broker_url:
            return self._existing(role, given.api, login, given.broker_ca, "api/")
        addresses, ca_file = self._addresses("brokers", self.cluster.ports.management), self._ca_file(role)
        return Endpoint("https" if ca_file else "http", addresses, *login, ca_file, "api/")

    def store(self, role: str) -> Endpoint:
        """Return the result store's server, or its Sentinels."""
        if (given := self.secrets.existing).result_url:
            url = given.store
            return self._existing(role, url, (url.user, url.password), given.store_ca, url.path)
        ports, ca_file = self.cluster.ports, self._ca_file(role)
        scheme, port = ("rediss" if ca_file else "redis"), ports.results
        if self.cluster.sentinel:
            scheme, port = "sentinel", ports.sentinel
        addresses, database = self._addresses("results", port), str(self.secrets.scope.database)
        login = self.secrets.user(role), self.secrets.results[role]
        return Endpoint(scheme, addresses, *login, ca_file, database)

    def _uses_given_login(self, role: str) -> bool:
        # A second administrator would have power over the other tenants.
        return self.shared_login or (role == "operator" and bool(self.secrets.existing.broker_url))

    def _login(self, role: str) -> tuple[str, str]:
        if self._uses_given_login(role):
            return self.secrets.existing.broker.user, self.secrets.existing.broker.password
        return self.secrets.scope.user_prefix + self.secrets.user(role), self.secrets.broker[role]

    def _existing(self, role: str, url: Url, login: tuple[str, str], ca: str, path: str) -> Endpoint:
        ca_file = str(self._directory(role) / ca) if ca and url.tls else ""
        return Endpoint(url.scheme, url.addresses, *login, ca_file, path)

    def _addresses(self, group: Group, port: int) -> tuple[str, ...]:
        # `secrets.generate` knows no existing server. Its files serve to import the app, not to connect.
        hosts = [self.cluster.listen_address(host) for host in self.cluster.group(group)] or ["none.invalid"]
        return tuple(f"{host}:{port}" for host in hosts)

    def _ca_file(self, role: str) -> str:
        return str(self._directory(role) / CA_FILE) if self.cluster.has_ca else ""

    def _directory(self, role: str) -> Path:
        cluster = self.cluster
        return cluster.home if cluster.on_hosts and role in ROLES_ON_HOSTS else cluster.state_dir
