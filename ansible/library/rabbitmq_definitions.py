#!/usr/bin/python
"""Ansible module: wait for a RabbitMQ node, then import users, policies, exchanges, queues and bindings.

Imports the definitions that are missing or different through the HTTP API, without the policy keys that the
node's version does not support. `content` replaces `definitions_file`, which may be outdated in check mode.

- Changes nothing in a virtual host that the definitions do not list.
- Removes unlisted permissions and policies. Removes an unlisted user only if it has such a permission and
  its name matches the regular expression `owned_users`. Never locks out `username`.
- Keeps unlisted exchanges, queues and bindings. Keeps the policy named after an unlisted queue,
  because the queue would drop its dead-lettered messages without it.
- Removes a binding that would route the messages of one listed queue to a second listed queue.
- Removes the start and the end of kombu's route for delayed tasks, after importing what replaces them.
- Never deletes a queue or exchange that exists with different properties. It fails and names it instead.

Returns the broker's `version`, and `changes`: a sentence for each difference that was corrected.
"""

from __future__ import annotations

import http.client
import json
import re
import urllib.error
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_capabilities import fitted
from ansible.module_utils.clusterkit_definitions import KEYS, binding_path, identity, obsolete_bindings
from ansible.module_utils.clusterkit_rabbitmq import (
    CONNECTION,
    Api,
    BrokerError,
    error_text,
    path_of,
    version_of,
    wait_for_node,
    with_node_log,
)

DOCUMENTATION = """
module: rabbitmq_definitions
short_description: Apply RabbitMQ's users, policies, exchanges, queues and bindings
description:
  - Imports the definitions that are missing or different. Never deletes a queue.
  - Internal to clusterkit. The docstring of its source file has the details.
"""

# Sections from which unlisted objects are removed.
EXCLUSIVE = ("policies", "topic_permissions", "permissions", "users")

# Sections whose objects cannot be changed once they are declared.
IMMUTABLE = ("exchanges", "queues")

Definitions = Mapping[str, list[dict[str, Any]]]


def title(section: str, item: Mapping[str, Any]) -> str:
    """Return a label for `item` in messages, such as "queue cpu in /"."""
    kind = "policy" if section == "policies" else section[:-1].replace("_", " ")
    if section == "bindings":
        return f"{kind} {item['source']} -> {item['destination']} with key {item['routing_key']!r}"
    name = str(item.get("name") or item.get("user"))
    return f"{kind} {name}" + (f" in {item['vhost']}" if "vhost" in item else "")


def same(wanted: object, actual: object) -> bool:
    """Return whether two values from RabbitMQ definitions are equal, ignoring differences in format.

    RabbitMQ before 3.9 exports user tags as one string. RabbitMQ 4.3 and later may omit false values.
    """
    if wanted is False:
        return not actual
    if isinstance(wanted, list) and isinstance(actual, str):
        return sorted(wanted) == sorted(part for part in actual.split(",") if part)
    if isinstance(wanted, list) and isinstance(actual, list):
        return sorted(map(str, wanted)) == sorted(map(str, actual))
    return wanted == actual


def differing(wanted: Mapping[str, Any], actual: Mapping[str, Any]) -> list[str]:
    """Return the properties of `wanted` that have a different value in `actual`."""
    return [name for name, value in wanted.items() if not same(value, actual.get(name))]


class Difference:
    """The changes needed to bring RabbitMQ's definitions (users, queues, etc.) to the wanted state."""

    def __init__(self, wanted: Definitions, actual: Definitions, own_name: str, owned_users: str) -> None:
        vhosts = {None, *names_of("vhosts", wanted)}  # users belong to no virtual host
        actual = {key: [item for item in actual.get(key, []) if item.get("vhost") in vhosts] for key in KEYS}
        owned = {
            permission["user"]
            for permission in actual["permissions"]
            if re.fullmatch(owned_users, permission["user"])
        }
        self._leaving = owned - names_of("users", wanted)
        self.missing: dict[str, list[dict[str, Any]]] = {}
        self.obsolete: list[tuple[str, dict[str, Any]]] = []
        self.changes: list[str] = []
        self.conflicts: list[str] = []
        for section in KEYS:
            existing = {identity(section, item): item for item in actual.get(section, [])}
            for item in wanted.get(section, []):
                self._compare(section, item, existing.get(identity(section, item)))
        for section in EXCLUSIVE:
            self._find_obsolete(section, wanted, actual, own_name)
        for binding in obsolete_bindings(actual, wanted):
            self.obsolete.append(("bindings", binding))
            self.changes.append(f"{title('bindings', binding)} is not in the definitions")

    def _compare(self, section: str, item: dict[str, Any], existing: Mapping[str, Any] | None) -> None:
        if existing is None:
            self.changes.append(f"{title(section, item)} is missing")
        elif names := differing(item, existing):
            if section in IMMUTABLE:
                self.conflicts.extend(conflict(section, item, existing, name) for name in names)
                return
            self.changes.append(f"{title(section, item)} has a different {', '.join(names)}")
        else:
            return
        self.missing.setdefault(section, []).append(item)

    def _find_obsolete(self, section: str, wanted: Definitions, actual: Definitions, own_name: str) -> None:
        names = {identity(section, item) for item in wanted.get(section, [])}
        old_queues = names_of("queues", actual) - names_of("queues", wanted)
        for item in actual.get(section, []):
            if section == "policies" and item["name"] in old_queues:
                continue
            owner = item.get("user") or (item["name"] if section == "users" else "")
            # Deleting a user also deletes its permissions. The module's own user must not be locked out.
            skip = owner not in self._leaving if section == "users" else owner in self._leaving
            if identity(section, item) not in names and owner != own_name and not skip:
                self.obsolete.append((section, item))
                self.changes.append(f"{title(section, item)} is not in the definitions")


def names_of(section: str, definitions: Definitions) -> set[str]:
    """Return the names of the objects in one `section` of RabbitMQ's definitions, such as the queues."""
    return {item["name"] for item in definitions.get(section, [])}


def conflict(section: str, wanted: Mapping[str, Any], actual: Mapping[str, Any], name: str) -> str:
    """Describe how property `name` of an existing exchange or queue differs from the wanted value."""
    want, have = wanted[name], actual.get(name)
    if isinstance(want, dict) and isinstance(have, dict):
        parts = sorted(key for key in {*want, *have} if want.get(key) != have.get(key))
        pairs = [f"{key} is {have.get(key, 'absent')}, wanted {want.get(key, 'absent')}" for key in parts]
    else:
        pairs = [f"{name} is {have}, wanted {want}"]
    return f"{title(section, wanted)}: {'; '.join(pairs)}"


def remove(api: Api, section: str, item: dict[str, Any]) -> None:
    """Delete a user, permission, policy or binding. Do nothing if the object is already gone."""
    paths = {
        "users": ("users", item.get("name")),
        "permissions": ("permissions", item.get("vhost"), item.get("user")),
        "topic_permissions": ("topic-permissions", item.get("vhost"), item.get("user")),
        "policies": ("policies", item.get("vhost"), item.get("name")),
    }
    path = binding_path(item) if section == "bindings" else path_of(*map(str, paths[section]))
    try:
        api.request("DELETE", path)
    except urllib.error.HTTPError as error:
        if error.code != http.HTTPStatus.NOT_FOUND:
            raise


def reconcile(
    api: Api, wanted: Definitions, own_name: str, owned_users: str, *, check_mode: bool
) -> list[str]:
    """Apply the `wanted` definitions to the broker, except in check mode, and return the list of changes.

    Raises:
        BrokerError: A queue or exchange exists with different properties, or the import had no effect.
    """

    def compare() -> Difference:
        return Difference(wanted, api.request("GET", "definitions"), own_name, owned_users)

    difference = compare()
    if difference.conflicts:
        lines = "\n".join(f"  - {line}" for line in difference.conflicts)
        raise BrokerError(
            f"these queues or exchanges exist with different properties, which cannot be changed:\n{lines}\n"
            "Revert the inventory, or drain and delete them (their messages are lost) and run this again."
        )
    if check_mode or not difference.changes:
        return difference.changes
    for section, item in difference.obsolete:
        remove(api, section, item)
    # Compare again: deleting a topic permission deletes all of that user's, including wanted ones.
    if missing := compare().missing:
        api.request("POST", "definitions", missing)
        for section, item in compare().obsolete:  # replaced by the import
            remove(api, section, item)
    if left := compare().changes:
        raise BrokerError(f"the broker accepted the definitions, but differences remain: {'; '.join(left)}")
    return difference.changes


def read_definitions(path: str, text: str | None = None) -> dict[str, list[dict[str, Any]]]:
    """Load a definitions file, or `text`. Raise BrokerError if it is unreadable or has unknown sections."""
    try:
        content = json.loads(text or Path(path).read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise BrokerError(f"cannot read the definitions file {path}: {error}") from None
    unknown = sorted(set(content) - set(KEYS))
    if unknown:
        raise BrokerError(f"the definitions file {path} has unknown sections: {', '.join(unknown)}")
    return dict(content)


def main() -> None:
    """Run the module."""
    module = AnsibleModule(
        argument_spec={
            **CONNECTION,
            "definitions_file": {"type": "path", "required": True},
            "content": {"type": "str", "no_log": True},
            "owned_users": {"type": "str", "required": True},
            "port": {"type": "int", "required": True},
        },
        supports_check_mode=True,
    )
    options = module.params
    api = Api(options["url"], options["username"], options["password"], options["ca"])
    try:
        wanted = read_definitions(options["definitions_file"], options["content"])
        # Check mode has not revived a node that is in maintenance mode.
        if not module.check_mode:
            wait_for_node(api, options["port"], options["timeout"])
    except BrokerError as error:
        module.fail_json(msg=with_node_log(str(error), options["log_file"]))
    try:
        version = version_of(api)
        changes = reconcile(
            api,
            fitted(wanted, version),
            options["username"],
            options["owned_users"],
            check_mode=module.check_mode,
        )
    except BrokerError as error:
        module.fail_json(msg=str(error))
    except urllib.error.HTTPError as error:
        module.fail_json(msg=f"the broker rejected the definitions: {error_text(error)}")
    except (OSError, http.client.HTTPException) as error:
        module.fail_json(msg=with_node_log(f"the broker stopped responding: {error}", options["log_file"]))
    module.exit_json(changed=bool(changes), changes=changes, version=version)


if __name__ == "__main__":
    main()
