"""Find the RabbitMQ definitions that users added to a broker, and decide which a restore can re-create.

Ansible modules import this file as ``clusterkit_definitions``, so it may import only the standard library.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final
from urllib.parse import quote

Definitions = dict[str, list[dict[str, Any]]]

#: The fields that identify an object in each section of a definitions document.
KEYS: Final[dict[str, tuple[str, ...]]] = {
    "vhosts": ("name",),
    "exchanges": ("vhost", "name"),
    "queues": ("vhost", "name"),
    "bindings": ("vhost", "source", "destination", "destination_type", "routing_key", "arguments"),
    "users": ("name",),
    "permissions": ("vhost", "user"),
    "topic_permissions": ("vhost", "user", "exchange"),
    "policies": ("vhost", "name"),
    "parameters": ("vhost", "component", "name"),
}
#: Sections in which `up` keeps additions. Users, permissions and policies come only from the inventory.
#: Parameters belong to plugins that clusterkit does not enable.
_RESTORABLE: Final = ("vhosts", "exchanges", "queues", "bindings")
#: Names of objects that RabbitMQ and Celery workers create automatically.
_AUTOMATIC: Final = re.compile(r"|amq\..*|celeryev.*|.*celery\.pidbox")
#: The source, destination and key of the binding with which a stock worker sends a delayed
#: message down its chain of exchanges. The cluster's own bindings from that source are shortcuts.
_DELAY_CHAIN: Final = ("celery_delayed_27", "celery_delayed_26", "0.#")
#: The source and destination of the bindings with which a stock worker sends due tasks
#: straight to the task queues. The cluster's own route begins with a policy that has the source's name.
_DIRECT_DELIVERY: Final = ("celery_delayed_delivery", "celery")
_DUE_EXCHANGES: Final = ("celery_delayed_due", "amq.match")


def additions(found: Definitions, own: Definitions) -> tuple[Definitions, list[str]]:
    """Find the RabbitMQ objects that users added to the broker.

    ``found`` holds all of the broker's definitions, and ``own`` those that clusterkit creates. Return the
    added definitions that can be restored from a backup, and the display names of those that cannot.
    """
    restorable: Definitions = {}
    skipped = []
    obsolete = _obsolete_after_deployment(found, own)
    for section in KEYS:
        managed = {identity(section, item) for item in own.get(section, [])}
        # A queue that was removed from the inventory keeps its policy (see module rabbitmq_definitions).
        queues = {queue["name"] for queue in restorable.get("queues", [])}
        for item in found.get(section, []):
            if identity(section, item) in managed or _is_automatic(item):
                continue
            if section == "bindings" and identity(section, item) in obsolete:
                continue
            if section in _RESTORABLE or (section == "policies" and item["name"] in queues):
                restorable.setdefault(section, []).append(item)
            else:
                skipped.append(title(section, item))
    return restorable, skipped


def _obsolete_after_deployment(found: Definitions, own: Definitions) -> set[str]:
    """Return the identities of the bindings in ``found`` that a deployment of ``own`` would delete."""
    vhosts = {binding["vhost"] for binding in own.get("bindings", [])}
    bindings = [binding for binding in found.get("bindings", []) if binding["vhost"] in vhosts]
    deployed = {**own, "bindings": [*own.get("bindings", []), *bindings]}
    return {identity("bindings", binding) for binding in obsolete_bindings(deployed, own)}


def title(section: str, item: dict[str, Any]) -> str:
    """Return the display name of a RabbitMQ object, such as ``queue reports``."""
    kind = "policy" if section == "policies" else section[:-1].replace("_", " ")
    if section == "bindings":
        return f"{kind} {item['source']} -> {item['destination']} with key {item['routing_key']!r}"
    name = item["user"] if section.endswith("permissions") else item["name"]
    place = f" in {item['vhost']}" if item.get("vhost", "/") != "/" else ""
    return f"{kind} {name}{place}"


def identity(section: str, item: dict[str, Any]) -> str:
    """Return a text that identifies a RabbitMQ object within its ``section``."""
    return json.dumps([item.get(key) for key in KEYS[section]], sort_keys=True)


def _shortcuts(binding: dict[str, Any], wanted: Definitions) -> list[dict[str, Any]]:
    """Return the ``wanted`` bindings that together route the same messages as ``binding``, at less cost."""
    if (binding["source"], binding["destination"], binding["routing_key"]) != _DELAY_CHAIN:
        return []
    return [
        other
        for other in wanted.get("bindings", [])
        if (other["vhost"], other["source"]) == (binding["vhost"], binding["source"])
        and other["routing_key"].startswith(("0.0.", "0.1."))
    ]


def obsolete_bindings(actual: Definitions, wanted: Definitions) -> list[dict[str, Any]]:
    """Return the bindings to delete now. Call this again after adding the missing bindings.

    A binding with shortcuts is obsolete only once they all exist, so that a message always has a route.
    """
    present = {identity("bindings", binding) for binding in actual["bindings"]}
    obsolete = [*_second_bindings(actual, wanted), *due_bypasses(actual, wanted)]
    for binding in actual["bindings"]:
        replacements = {identity("bindings", shortcut) for shortcut in _shortcuts(binding, wanted)}
        if replacements and replacements <= present:
            obsolete.append(binding)
    return obsolete


def due_bypasses(actual: Definitions, wanted: Definitions) -> list[dict[str, Any]]:
    """Return the bindings that lead due tasks past the due queues, once the route through those is complete.

    The binding of a deleted queue stays, because nothing else has the name that its tasks need.
    """
    route = _due_route(wanted)
    if not route or not route <= _due_route(actual):
        return []
    _, tasks = _DIRECT_DELIVERY
    routed = {binding["routing_key"] for binding in actual["bindings"] if binding["source"] == tasks}
    return [
        binding
        for binding in actual["bindings"]
        if (binding["source"], binding["destination"]) == _DIRECT_DELIVERY
        and binding["routing_key"] in routed
    ]


def _due_route(definitions: Definitions) -> set[tuple[str, ...]]:
    """Return the policy and the bindings that lead to the due queues, from those of one virtual host."""
    return {
        (binding["source"], binding["destination"], binding["routing_key"])
        for binding in definitions.get("bindings", [])
        if binding["source"] in _DUE_EXCHANGES
    } | {
        (policy["pattern"], policy["apply-to"], policy["definition"].get("alternate-exchange"))
        for policy in definitions.get("policies", [])
        if policy["name"] == _DIRECT_DELIVERY[0]
    }


def binding_path(binding: dict[str, Any]) -> str:
    """Return the path of an existing ``binding`` without arguments in RabbitMQ's HTTP API."""
    ends = "e", binding["source"], binding["destination_type"][0], binding["destination"]
    key = quote(binding["routing_key"], safe="")  # RabbitMQ's key for a binding is itself URL-quoted
    return "/".join(quote(part, safe="") for part in ("bindings", binding["vhost"], *ends, key))


def _second_bindings(actual: Definitions, wanted: Definitions) -> list[dict[str, Any]]:
    """Return the bindings that also route a queue's tasks to a second queue, so that they run twice.

    `queue remove` leaves such a binding, which does harm if that queue returns.
    """
    listed = {identity("bindings", binding) for binding in wanted.get("bindings", [])}
    keys = {(binding["source"], binding["routing_key"]) for binding in wanted.get("bindings", [])}
    queues = {("queue", queue["name"]) for queue in wanted.get("queues", [])}
    return [
        binding
        for binding in actual["bindings"]
        if (binding["source"], binding["routing_key"]) in keys
        and (binding["destination_type"], binding["destination"]) in queues
        and identity("bindings", binding) not in listed
    ]


def _is_automatic(item: dict[str, Any]) -> bool:
    names = [item[key] for key in ("source", "destination") if key in item] or [item.get("name")]
    return bool(item.get("auto_delete")) or any(
        name is not None and _AUTOMATIC.fullmatch(name) for name in names
    )
