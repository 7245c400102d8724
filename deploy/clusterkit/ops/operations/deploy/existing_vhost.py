"""Declare and remove a cluster's objects in the virtual host of an existing broker, through its HTTP API.

The broker has other tenants, and the login may be only a `policymaker`. So, unlike the Ansible module
`rabbitmq_definitions`, this imports no definitions, and deletes only what it can tell is the cluster's.
"""

import re
import time
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote
lazy from collections.abc import Iterator

from clusterkit.ops.common.errors import DeployError, PreflightError
from clusterkit.ops.config import topology
from clusterkit.ops.remote.definitions import Definitions, identity, obsolete_bindings, title
from clusterkit.ops.remote.management import ApiError, Broker
from clusterkit.runtime.contract.queues import COMMANDS_EXCHANGE, due_queue
from clusterkit.runtime.contract.x_death import DEAD_LETTERS
from clusterkit.runtime.core.config.capabilities import fitted
lazy from clusterkit.ops.config.servers import Servers

#: The exchange whose arguments name the virtual host's cluster. Declaring it again does not change them.
MARKER: Final = "clusterkit.owner"
#: In this order, no queue is ever without its policy, and no user without its restrictions.
_SECTIONS: Final = (
    "policies",
    "exchanges",
    "queues",
    "bindings",
    "users",
    "topic_permissions",
    "permissions",
)
#: What the cluster's workers and Flower declare themselves.
_OF_CELERY: Final = re.compile(r"celeryev(\..*)?|(.*\.)?celery\.pidbox")
#: Behind a load balancer, the next request may reach a node that has not seen a change yet.
_ATTEMPTS, _PAUSE = 5, 1.0


@dataclass(frozen=True)
class Step:
    """One request that changes the broker. ``what`` has the wording of `rabbitmq_definitions`."""

    what: str
    method: str
    path: str
    body: dict[str, Any] | None = None


@dataclass(frozen=True)
class VirtualHost:
    """The virtual host of `broker_url`. ``broker`` has the login of that URL."""

    servers: Servers
    broker: Broker

    def owner(self) -> dict[str, Any]:
        """Return the marker's arguments: `cluster`, `id` and `created`. Return {} if there is no marker."""
        return dict((self.broker.find(self._path("exchanges", MARKER)) or {}).get("arguments", {}))

    def exists(self) -> bool:
        """Return whether the login sees the virtual host. An administrator sees all."""
        return self.broker.vhost in self.broker.vhosts()

    def contents(self) -> tuple[list[str], list[str]]:
        """Return the classic queues, and the other objects that would get in the way of a new cluster."""
        actual, wanted = self.broker.definitions(), self._wanted()
        classic = [queue["name"] for queue in actual["queues"] if queue.get("type") == "classic"]
        others = [f"queue {queue['name']}" for queue in actual["queues"] if queue["name"] not in classic]
        for section in ("exchanges", "policies"):
            names = {item["name"] for item in wanted[section]}
            others += [
                title(section, {"name": item["name"]}) for item in actual[section] if item["name"] in names
            ]
        return classic, others

    def claim(self, owner: dict[str, Any]) -> None:
        """Create the virtual host if it is missing, and mark it, unless another cluster was faster."""
        if created := not self.exists():
            self.broker.request("PUT", self._path("vhosts"), {})  # also gives this login full permissions
        marker = {"type": "fanout", "durable": True, "internal": True}
        arguments = owner | {"created": created}
        self.broker.request("PUT", self._path("exchanges", MARKER), marker | {"arguments": arguments})

    def steps(self) -> list[Step]:
        """Return the requests that would make the virtual host match the inventory.

        Raises:
            PreflightError: an object has the name of one of the cluster's, but other properties.
        """
        actual, wanted = self.broker.definitions() if self.exists() else {}, self._wanted()
        actual = {section: actual.get(section, []) for section in _SECTIONS}
        steps, conflicts = list(self._obsolete(actual, wanted)), []
        for section in _SECTIONS:
            present = {identity(section, item): item for item in actual[section]}
            for item in wanted[section]:
                old = present.get(identity(section, item))
                keys = [key for key in item if old is not None and not _has(section, old, key, item[key])]
                if keys and (section in {"exchanges", "queues"} or "pattern" in keys):
                    conflicts.append(f"{title(section, item)} has a different {', '.join(keys)}")
                elif keys or old is None:
                    how = f"has a different {', '.join(keys)}" if keys else "is missing"
                    steps.append(self._put(section, item, f"{title(section, item)} {how}"))
        if conflicts:
            raise PreflightError(
                "the broker has objects with the names of the cluster's, but with other properties:",
                conflicts,
                next_step="delete or rename them, or rename the queues in the inventory",
            )
        return steps

    def declare(self) -> list[str]:
        """Apply `steps` until there are none, and describe them. Raise `DeployError` if that fails."""
        done: dict[str, None] = {}
        for attempt in range(_ATTEMPTS):
            if not (steps := self.steps()):
                return list(done)
            time.sleep(_PAUSE if attempt else 0)
            for step in steps:
                self._send(step)
                done[step.what] = None
        raise DeployError(
            f"the broker accepted the changes, but {steps[0].what}",
            next_step="check whether another tool manages this virtual host, then run the command again",
        )

    def remove(self) -> list[str]:
        """Delete the cluster's objects, with their messages. Return the names of the queues that stay."""
        actual, wanted, created = self.broker.definitions(), self._wanted(), self.owner().get("created")
        # A queue that has left the inventory still has its policy.
        old = {
            policy["name"]
            for policy in actual["policies"]
            if policy["definition"].get("dead-letter-exchange") == DEAD_LETTERS
            and policy["pattern"] == topology.pattern_of(policy["name"])
        }
        own = {section: {item["name"] for item in wanted[section]} for section in ("queues", "exchanges")}
        own["policies"] = old | {policy["name"] for policy in wanted["policies"]}
        own["queues"] |= old
        own["queues"] |= {
            queue["name"] for queue in actual["queues"] if queue["name"].startswith(due_queue(""))
        }
        own["exchanges"].add(COMMANDS_EXCHANGE)
        for user in actual["users"]:  # first, which disconnects them
            if re.fullmatch(self.servers.owned_users, user["name"]):
                self._send(Step(title("users", user), "DELETE", f"users/{quote(user['name'], safe='')}"))
        others = []
        for section, names in own.items():
            for item in actual[section]:
                name = item["name"]
                if name in names or (section != "policies" and _OF_CELERY.fullmatch(name)):
                    if not item.get("exclusive"):  # it ends with its connection
                        self._send(Step(title(section, item), "DELETE", self._path(section, name)))
                elif name not in {"", MARKER} and not name.startswith("amq."):
                    others.append(title(section, {"name": name}))
        is_own = created and not others and not self.servers.shared_login
        path = self._path("vhosts") if is_own else self._path("exchanges", MARKER)
        self._send(Step(f"exchange {MARKER}", "DELETE", path))  # last, so that a rerun can go on
        return others

    def _wanted(self) -> Definitions:
        return fitted(topology.definitions(self.servers.cluster, self.servers.secrets), self.broker.version())

    def _obsolete(self, found: Definitions, wanted: Definitions) -> Iterator[Step]:
        """Yield the deletions. Remove from ``found`` what a deletion takes with it, although it is wanted."""
        users = {user["name"] for user in wanted["users"]}
        for user in found["users"]:
            if user["name"] not in users and re.fullmatch(self.servers.owned_users, user["name"]):
                yield self._delete("users", user, f"users/{quote(user['name'], safe='')}")
        listed = {identity(section, item) for section in _SECTIONS for item in wanted[section]}
        for permission in list(found["topic_permissions"]):
            if permission["user"] in users and identity("topic_permissions", permission) not in listed:
                yield self._delete(
                    "topic_permissions", permission, self._path("topic-permissions", permission["user"])
                )
                found["topic_permissions"] = [
                    kept for kept in found["topic_permissions"] if kept["user"] != permission["user"]
                ]
        for binding in obsolete_bindings(found, wanted):
            yield self._delete("bindings", binding, self._binding(binding, binding["properties_key"]))

    def _delete(self, section: str, item: dict[str, Any], path: str) -> Step:
        return Step(f"{title(section, item)} is not in the definitions", "DELETE", path)

    def _put(self, section: str, item: dict[str, Any], what: str) -> Step:
        if section == "bindings":
            return Step(what, "POST", self._binding(item), {"routing_key": item["routing_key"]})
        if section == "users":
            body = {key: item[key] for key in ("password_hash", "hashing_algorithm")}
            body["tags"] = ",".join(item["tags"])
            return Step(what, "PUT", f"users/{quote(item['name'], safe='')}", body)
        return Step(
            what, "PUT", self._path(section.replace("_", "-"), item.get("name") or item["user"]), item
        )

    def _binding(self, item: dict[str, Any], *more: str) -> str:
        ends = "e", item["source"], item["destination_type"][0], item["destination"]
        return self._path("bindings", *ends, *more)

    def _path(self, kind: str, *names: str) -> str:
        return "/".join([self.broker.scoped(kind), *(quote(name, safe="") for name in names)])

    def _send(self, step: Step) -> None:
        try:
            self.broker.request(step.method, step.path, step.body)
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:  # already deleted, or not on this node yet
                raise DeployError(
                    f"the broker refused a change ({step.what}): {error}",
                    next_step="check the permissions of the login in broker_url and the broker's limits, then"
                    " run the command again",
                ) from error


def _has(section: str, found: dict[str, Any], key: str, wanted: Any) -> bool:
    """Return whether the object ``found`` has the ``wanted`` value. The broker may add arguments."""
    value = found.get(key)
    if key == "arguments" and section != "bindings":
        return bool(wanted.items() <= (value or {}).items())
    return key == "limits" or value == wanted or not (value or wanted)
