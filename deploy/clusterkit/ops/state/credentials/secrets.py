"""The passwords of a cluster, generated once and stored in its vault file.

RabbitMQ has one password per user, so a rotation gives an account a new user: `producer-web~2` follows
`producer-web`. The vault's highest number is the current user, and the others are valid until they are
retired. The user of a connection therefore tells which export its client runs.
"""

import hashlib
import hmac
import secrets
import string
from dataclasses import dataclass, field, replace
from typing import Any, Final, Literal, get_args
lazy from collections.abc import Callable, Collection, Mapping

from clusterkit.ops.inventory.model.existing import Existing
from clusterkit.ops.state.credentials import existing, keystore
from clusterkit.runtime.contract import logins
from clusterkit.runtime.contract.cluster_file import NODE, PRODUCER, SCALER
lazy from clusterkit.ops.inventory.model import Cluster

Role = Literal["operator", "worker", "producer", "revoker", "scheduler", "flower", "retry", "monitor"]
ResultRole = Literal[
    "operator", "worker", "producer", "revoker", "scheduler", "flower", "retry", "replication", "sentinel"
]

#: The broker's users: one for each kind of process or person, each with its own permissions.
ROLES: Final[tuple[Role, ...]] = get_args(Role)
#: The result store's users; the last two are for replication and for Sentinel.
RESULT_ROLES: Final[tuple[ResultRole, ...]] = get_args(ResultRole)
METRICS_USER: Final = "prometheus"

#: Letters and digits only, because passwords appear unescaped in URLs, configuration files and Erlang terms.
_ALPHABET = string.ascii_letters + string.digits
#: 32 characters from an alphabet of 62 give 190 bits.
_LENGTH = 32
#: Precedes the number in the name of a rotated user. No account's name has it, and URLs do not escape it.
NUMBERED: Final = "~"
_Server = Literal["broker", "results"]
_SERVERS: Final[tuple[_Server, ...]] = get_args(_Server)


@dataclass(frozen=True)
class Scope:
    """A cluster's part of the broker and the result store. The defaults apply if its vault names no part."""

    vhost: str = "/"
    user_prefix: str = ""
    """Precedes the role in the name of each broker user."""
    database: int = 0

    @classmethod
    def named(cls, name: str) -> Scope:
        """Return the scope of the cluster ``name``. No name has a dot, so no prefix starts with another."""
        return cls(name, f"{name}.")

    def on(self, given: Existing, name: str) -> Scope:
        """Return this scope with the virtual host and database that the cluster ``name`` was ``given``."""
        scope = replace(self, database=int(given.store.path)) if given.result_url else self
        if not given.broker_url:
            return scope
        # Users belong to the whole broker, where many clusters may be called `production`.
        digest = hashlib.sha256(given.broker.path.encode()).hexdigest()[:8]
        return replace(scope, vhost=given.broker.path, user_prefix=f"{name}-{digest}.")


@dataclass(frozen=True)
class Secrets:
    """The passwords of one cluster, by service and role. ``repr`` hides them."""

    broker: Mapping[str, str] = field(repr=False)
    """RabbitMQ passwords by user, one per role and producer. ``results`` has those of the result store."""
    results: Mapping[str, str] = field(repr=False)
    flower: Mapping[str, str] = field(repr=False)
    erlang_cookie: str = field(repr=False)
    """The shared secret with which broker nodes and RabbitMQ's CLI tools authenticate."""
    metrics: Mapping[str, str] = field(repr=False)
    scope: Scope = field(default=Scope(), repr=False)
    """Where the broker and result store passwords are valid."""
    names: Mapping[str, str] = field(default_factory=dict, repr=False)
    """The current user of each account that has been rotated."""
    old: Mapping[_Server, Mapping[str, str]] = field(default_factory=dict, repr=False)
    """By server, the users and passwords that a rotation has replaced, but not yet retired."""
    existing: Existing = field(default=Existing(), repr=False)
    """The logins of the servers that clusterkit does not install."""

    def user(self, role: str) -> str:
        """Return the current user of the account ``role``, without the broker's prefix."""
        return self.names.get(role, role)

    def accepted(self, server: _Server, role: str) -> dict[str, str]:
        """Return user -> password for every login of the account ``role`` that ``server`` must accept."""
        old = {user: password for user, password in self.old.get(server, {}).items() if role_of(user) == role}
        return {**old, self.user(role): getattr(self, server)[role]}

    @property
    def flower_passwords(self) -> dict[str, str]:
        """``flower``, and the commands' login. Its password is derived, so an upgrade changes no vault."""
        derived = hmac.new(self.broker["operator"].encode(), b"flower", "sha256").hexdigest()
        return {**self.flower, logins.COMMANDS: derived}

    @property
    def flower_reader(self) -> tuple[str, str]:
        """The user and password with which commands read Flower's pages."""
        return logins.COMMANDS, self.flower_passwords[logins.COMMANDS]

    @property
    def unfinished(self) -> list[str]:
        """The accounts whose old passwords are still valid."""
        return sorted({role_of(user) for users in self.old.values() for user in users})

    def retired(self, roles: Collection[str]) -> Secrets:
        """Return these secrets without the old passwords of ``roles``."""
        old = {
            server: {user: password for user, password in users.items() if role_of(user) not in roles}
            for server, users in self.old.items()
        }
        return replace(self, old=old)


def role_of(user: str) -> str:
    """Return the account that ``user`` belongs to, such as `producer-web` for `producer-web~2`."""
    return user.partition(NUMBERED)[0]


def of(cluster: Cluster) -> Secrets:
    """Return the secrets of ``cluster``, generating any that are missing. Existing passwords are kept.

    For a cluster on hosts, new passwords are saved only if this command holds the cluster lock.

    Raises:
        PreflightError: the vault file is damaged, outdated or lost, or its password is missing or wrong.
        NoClusterError: the cluster has not been deployed with its `broker_url` or `result_url`.
    """
    roles, given = _users(cluster.own_users, flower_logins(cluster)), existing.of(cluster)
    with keystore.Section(cluster, "passwords").opened() as file:
        names = _current(file.content)
        users = roles | {
            server: tuple(names.get(role, role) for role in roles[server]) for server in _SERVERS
        }
        complete = _filled_in(dict(file.content), users, file.section)
        file.save(complete)
    return Secrets(
        **{group: {role_of(user): complete[group][user] for user in own} for group, own in users.items()},
        erlang_cookie=complete["erlang_cookie"],
        scope=(Scope.named(file.vhost) if file.vhost else Scope()).on(given, cluster.name),
        existing=given,
        names=names,
        old={
            server: {
                user: password
                for user, password in complete[server].items()
                if role_of(str(user)) in roles[server] and user not in users[server]
            }
            for server in _SERVERS
        },
    )


def generate(producers: Collection[str] = ()) -> Secrets:
    """Return random passwords for the built-in users and ``producers``, without storing them."""
    groups = {group: {user: _password() for user in names} for group, names in _users(producers).items()}
    return Secrets(**groups, erlang_cookie=_password(), scope=Scope(), old={}, existing=Existing())


def flower_logins(cluster: Cluster) -> list[str]:
    """Return the logins of Flower that have a password: people, and any single sign-on proxy."""
    if not cluster.single_sign_on:
        return list(cluster.logins)
    return [*(name for name in cluster.logins if "@" not in name), logins.PROXY]


def saved_flower_passwords(cluster: Cluster) -> dict[str, str]:
    """Return the passwords of `flower_logins` that are in the vault. Unlike `of`, generate none."""
    with keystore.Section(cluster, "passwords").opened() as file:
        saved = file.content.get("flower") or {}
    return {name: saved[name] for name in flower_logins(cluster) if name in saved}


def renew_flower(cluster: Cluster, name: str) -> None:
    """Give the login ``name`` a new password."""
    with keystore.Section(cluster, "passwords").opened() as file:
        file.save({**file.content, "flower": {**file.content["flower"], name: _password()}})


def renew(cluster: Cluster, roles: Collection[str], *, revoke: bool = False) -> None:
    """Give the accounts ``roles`` new users and passwords. Keep the old ones, unless ``revoke`` is true."""
    names = of(cluster).names
    new = [f"{role}{NUMBERED}{_number(names.get(role, role)) + 1}" for role in roles]
    _update(cluster, lambda user: not (revoke and role_of(user) in roles), new)


def retire(cluster: Cluster, roles: Collection[str]) -> None:
    """Delete the passwords of the accounts ``roles`` that `renew` has replaced."""
    current = of(cluster)
    _update(cluster, lambda user: role_of(user) not in roles or user == current.user(role_of(user)))


def forget(cluster: Cluster) -> None:
    """Delete the passwords of producers, external nodes and people that were removed from the inventory.

    If one of them is added again, its old password therefore does not work.
    """
    current = cluster.own_users
    _update(cluster, lambda user: role_of(user) in current or not user.startswith((PRODUCER, NODE, SCALER)))
    forget_flower(cluster)


def forget_flower(cluster: Cluster) -> None:
    """Delete only the passwords of Flower's removed logins. A release deploys those, but not the servers."""
    kept = saved_flower_passwords(cluster)
    with keystore.Section(cluster, "passwords").opened() as file:
        file.save({**file.content, "flower": kept})


def without_removed(cluster: Cluster) -> Secrets:
    """Return `of`, and `forget` the other passwords."""
    current = of(cluster)
    forget(cluster)
    return current


def _update(cluster: Cluster, is_kept: Callable[[str], bool], new: Collection[str] = ()) -> None:
    with keystore.Section(cluster, "passwords").opened() as file:
        changed: dict[str, Any] = {
            server: {user: password for user, password in file.content[server].items() if is_kept(user)}
            | {user: _password() for user in new}
            for server in _SERVERS
        }
        file.save({**file.content, **changed})


def _number(user: str) -> int:
    number = user.partition(NUMBERED)[2]
    return int(number) if number.isdecimal() else 1


def _current(content: Mapping[str, Any]) -> dict[str, str]:
    """Return the user with the highest number for each rotated account in the vault's ``content``."""
    users = (
        str(user) for server in _SERVERS if isinstance(content.get(server), dict) for user in content[server]
    )
    return {role_of(user): user for user in sorted(users, key=_number) if _number(user) > 1}


def _users(producers: Collection[str], flower: Collection[str] = ()) -> dict[str, tuple[str, ...]]:
    return {
        "broker": (*ROLES, *producers),
        "results": (*RESULT_ROLES, *producers),
        "flower": tuple(flower),
        "metrics": (METRICS_USER,),
    }


def _filled_in(
    content: dict[str, Any], users: Mapping[str, tuple[str, ...]], store: keystore.Section
) -> dict[str, Any]:
    groups = {name: content.get(name) or {} for name in users}
    for name, group in groups.items():
        if not isinstance(group, dict):
            raise store.damaged(f"{name} is not a mapping of users to passwords")
    complete = {
        **content,
        **{
            name: {**group, **{user: group.get(user) or _password() for user in users[name]}}
            for name, group in groups.items()
        },
        "erlang_cookie": content.get("erlang_cookie") or _password(),
    }
    for name, value in (
        *((name, complete[name]) for name in complete if name not in users),
        *((f"{group}.{user}", value) for group in users for user, value in complete[group].items()),
    ):
        if not isinstance(value, str):
            raise store.damaged(f"{name} is not a string; put it in quotes")
    return complete


def _password() -> str:
    return "".join(secrets.choice(_ALPHABET) for _ in range(_LENGTH))
