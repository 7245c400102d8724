"""The passwords of a cluster, generated once and stored in its vault file."""

from __future__ import annotations

import secrets
import string
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Literal, get_args

from clusterkit.ops.state import keystore
from clusterkit.runtime.contract.cluster_file import NODE, PRODUCER, SCALER

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from clusterkit.ops.inventory.model import Cluster

Role = Literal["operator", "worker", "producer", "revoker", "scheduler", "flower", "retry", "monitor"]
ResultRole = Literal[
    "operator", "worker", "producer", "revoker", "scheduler", "flower", "retry", "replication", "sentinel"
]
FlowerRole = Literal["admin", "viewer"]

#: The broker's users: one for each kind of process or person, each with its own permissions.
ROLES: Final[tuple[Role, ...]] = get_args(Role)
#: The result store's users; the last two are for replication and for Sentinel.
RESULT_ROLES: Final[tuple[ResultRole, ...]] = get_args(ResultRole)
#: Flower's users: `admin` can act on the cluster, `viewer` is read-only.
FLOWER_ROLES: Final[tuple[FlowerRole, ...]] = get_args(FlowerRole)
METRICS_USER: Final = "prometheus"

#: Letters and digits only, because passwords appear unescaped in URLs, configuration files and Erlang terms.
_ALPHABET = string.ascii_letters + string.digits
#: 32 characters from an alphabet of 62 give 190 bits.
_LENGTH = 32


@dataclass(frozen=True)
class Scope:
    """A cluster's part of the broker and the result store. The defaults are those of clusterkit 0.5.0."""

    vhost: str = "/"
    user_prefix: str = ""
    """Precedes the role in the name of each broker user."""
    database: int = 0

    @classmethod
    def named(cls, name: str) -> Scope:
        """Return the scope of the cluster ``name``. No name has a dot, so no prefix starts with another."""
        return cls(name, f"{name}.")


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


def of(cluster: Cluster) -> Secrets:
    """Return the secrets of ``cluster``, generating any that are missing. Existing passwords are kept.

    For a cluster on hosts, new passwords are saved only if this command holds the cluster lock.

    Raises:
        PreflightError: the vault file is damaged, outdated or lost, or its password is missing or wrong.
    """
    users = _users(cluster.own_users)
    with keystore.Section(cluster, "passwords").opened() as file:
        complete = _filled_in(dict(file.content), users, file.section)
        file.save(complete)
    return Secrets(
        **{group: {user: complete[group][user] for user in names} for group, names in users.items()},
        erlang_cookie=complete["erlang_cookie"],
        scope=Scope.named(file.vhost) if file.vhost else Scope(),
    )


def generate(producers: Collection[str] = ()) -> Secrets:
    """Return random passwords for the built-in users and ``producers``, without storing them."""
    groups = {group: {user: _password() for user in names} for group, names in _users(producers).items()}
    return Secrets(**groups, erlang_cookie=_password(), scope=Scope())


def forget(cluster: Cluster, *users: str) -> None:
    """Delete the stored broker and result store passwords of ``users``, so that new ones are generated.

    Every call also deletes the passwords of producers and external nodes that were removed from the
    inventory. If one of them is added again, its old password therefore does not work.
    """
    if users:  # a rotation must fail before it deletes the old password
        keystore.refuse_new_password_in_ci(cluster)
    current = cluster.own_users

    def is_kept(user: str) -> bool:
        return user not in users and (user in current or not user.startswith((PRODUCER, NODE, SCALER)))

    with keystore.Section(cluster, "passwords").opened() as file:
        kept = {
            group: {user: password for user, password in file.content[group].items() if is_kept(user)}
            for group in ("broker", "results")
        }
        file.save({**file.content, **kept})


def _users(producers: Collection[str]) -> dict[str, tuple[str, ...]]:
    return {
        "broker": (*ROLES, *producers),
        "results": (*RESULT_ROLES, *producers),
        "flower": FLOWER_ROLES,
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
