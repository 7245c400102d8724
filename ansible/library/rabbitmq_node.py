#!/usr/bin/python
"""Ansible module: check a RabbitMQ node before and after it starts.

Uses only the HTTP API, because each RabbitMQ CLI call takes a second. Never resets a node or deletes data.

States:
    inspected: Read the node's `directory`, and query the node if it runs. Never fails. Returns `node`,
        `data` (whether it has any), `strangers` (other nodes with data there), `cookie_differs`, `ready`,
        and the members according to the data (`known`; empty with RabbitMQ 4.3) and to the node (`listed`).
    startable: Fail if `program` is missing, or if the node would not join `members`, judging by `found`:
        the results of `inspected` from all hosts.
    joined: Wait until the node accepts clients and exactly `members` are running. Returns `version`.
    described: Returns `version`, `erlang`, whether the node has `khepri`, and the disabled feature `flags`
        that the kit would enable.
"""

from __future__ import annotations

import http.client
import re
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_rabbitmq import (
    Api,
    BrokerError,
    NotUpError,
    View,
    disabled_flags,
    has_khepri,
    version_of,
    wait_for_node,
)
from ansible.module_utils.clusterkit_rabbitmq_member import MEMBER, remedy, run, wait_until

DOCUMENTATION = """
module: rabbitmq_node
short_description: Check a RabbitMQ node before and after it starts
description:
  - Refuses a node that would start outside its cluster, and waits until a node has joined.
  - Internal to clusterkit. The docstring of its source file has the details.
"""

_NODE = re.compile(r"[\w.-]+@[\w.-]+")
# Files that show that a node has joined a cluster: Mnesia's member list or, with Khepri, the start counter,
# which is written after joining. A node killed before that leaves data from which it can never start.
_MEMBERS, _STARTS = "cluster_nodes.config", "rabbit_serial"
_DISCOVERY_ADVICE = (
    "Nodes connect to each other by name, on the epmd and distribution ports. Check the hosts' name"
    " resolution and firewall, and the nodes' logs"
)


def inspect(options: Mapping[str, Any], api: Api) -> dict[str, Any]:
    """Return the node's state, from its files and, if it is running, its API. `RETURN` lists the keys."""
    node, directory = options["node"], Path(options["directory"])
    with_data = {
        path.parent.name for mark in (_MEMBERS, _STARTS) for path in directory.glob(f"data/*@*/{mark}")
    }
    known = frozenset(_NODE.findall(text_of(directory / "data" / node / _MEMBERS)))
    cookie = text_of(directory / ".erlang.cookie")
    listed, ready = query_membership(options, api)
    return {
        "node": node,
        "data": node in with_data,
        "known": sorted(known),
        "strangers": sorted(with_data - {node}),
        "cookie_differs": bool(cookie) and cookie != options["cookie"],
        "listed": sorted(listed),
        "ready": ready,
    }


def text_of(path: Path) -> str:
    """Return the file's content, or an empty string if it does not exist."""
    try:
        return path.read_text(encoding="utf-8")
    except FileNotFoundError:
        return ""


def query_membership(options: Mapping[str, Any], api: Api) -> tuple[frozenset[str], bool]:
    """Return the names of the RabbitMQ cluster's nodes, and whether the local node is ready.

    The local node is ready if it accepts clients and all expected nodes are running.
    """
    wanted = frozenset(options["members"])
    try:
        view = View.of(api)
    except (OSError, http.client.HTTPException):
        return frozenset(), False
    complete = view.members == wanted and not view.lacks(wanted)
    serving = complete and not (
        api.problem(f"port-listener/{options['port']}") or api.problem("virtual-hosts")
    )
    return view.members, serving


def check_startable(options: Mapping[str, Any], _: Api) -> dict[str, Any]:
    """Raise BrokerError if the node, once started, would not join the cluster that the inventory defines."""
    others = {state["node"]: state for state in options["found"]}
    own = others.pop(options["node"])
    _check_files(options, own)
    _check_membership(options, own, list(others.values()))
    return {}


def _check_files(options: Mapping[str, Any], own: Mapping[str, Any]) -> None:
    program, directory = options["program"], options["directory"]
    if program and not Path(program).exists():
        raise BrokerError(f"{program} does not exist. Install the package rabbitmq-server")
    if own["strangers"]:
        names = ", ".join(own["strangers"])
        raise BrokerError(
            f"{directory}/data contains the data of other nodes: {names}. Move the data away if it "
            "is no longer needed, or start those nodes with their own inventory"
        )
    if own["cookie_differs"] and own["data"] and len(set(options["members"])) > 1:
        raise BrokerError(
            f"the node in {directory} has data and a different Erlang cookie. Either it belongs to "
            "another cluster, or this cluster's secrets were lost. Restore the cluster's state directory "
            "with its secrets, or move the node's directory away if its data is no longer needed"
        )


def _check_membership(
    options: Mapping[str, Any], own: Mapping[str, Any], others: list[Mapping[str, Any]]
) -> None:
    """Raise BrokerError if this node disagrees with the inventory or the other nodes about membership.

    `own` and `others` are results of `inspect`. Stopped Khepri nodes have no readable member list to check.
    """
    foreign = sorted(set(own["listed"] or own["known"]).difference(options["members"]))
    if foreign:
        raise BrokerError(
            "the node belongs to a cluster that has members which are not in the inventory: "
            f"{', '.join(foreign)}. If those members' hosts were removed on purpose: "
            f"{remedy(options, 'remove', foreign[0])}"
        )
    node = own["node"]
    views = [other["listed"] for other in others if other["listed"]]
    views = views or [other["known"] for other in others if other["known"]]
    listed = any(node in view for view in views)
    replace = remedy(options, "replace", node)
    if not own["data"] and listed:
        raise BrokerError(
            f"{node} is a cluster member, but its host has no data, so it would start as a separate "
            f"cluster. Replace the lost node: {replace}"
        )
    if own["data"] and views and not listed:
        raise BrokerError(
            f"{node} has data but is not a member of the other hosts' cluster. If its data is no longer "
            f"needed: {replace}"
        )


def await_joined(options: Mapping[str, Any], api: Api) -> dict[str, Any]:
    """Wait until the node accepts clients and all cluster nodes are running. Return the RabbitMQ version.

    Raises:
        NotUpError: The node does not accept clients.
        BrokerError: The cluster has missing or unexpected members.
    """
    started = time.monotonic()
    wanted = frozenset(options["members"])
    try:
        wait_for_node(api, options["port"], options["timeout"])
    except NotUpError as error:
        if len(wanted) == 1:
            raise
        # A new node does not accept clients until peer discovery has finished.
        raise NotUpError(f"{error}. {_DISCOVERY_ADVICE}") from error

    def problems() -> list[str]:
        view = View.of(api)
        foreign = sorted(view.members - wanted)
        if foreign:
            raise BrokerError(
                f"the cluster has members that are not in the inventory: {', '.join(foreign)}. If their "
                f"hosts were removed on purpose: {remedy(options, 'remove', foreign[0])}"
            )
        lacks: list[str] = view.lacks(wanted)
        return lacks

    left = wait_until(problems, options["timeout"] - (time.monotonic() - started))
    if left:
        raise BrokerError(
            f"the cluster of {options['node']} is incomplete after {options['timeout']} s: {'; '.join(left)}."
            f" {_DISCOVERY_ADVICE}"
        )
    return {"version": version_of(api)}


def describe(_: Mapping[str, Any], api: Api) -> dict[str, Any]:
    """Return the node's RabbitMQ and Erlang versions and its disabled feature flags."""
    overview = api.request("GET", "overview?columns=rabbitmq_version,erlang_version")
    return {
        "version": overview["rabbitmq_version"],
        "erlang": overview["erlang_version"],
        "flags": disabled_flags(api),
        "khepri": has_khepri(api),
    }


STATES: dict[str, Callable[[Mapping[str, Any], Api], dict[str, Any]]] = {
    "inspected": inspect,
    "startable": check_startable,
    "joined": await_joined,
    "described": describe,
}
ARGUMENTS: dict[str, Any] = {
    **MEMBER,
    "state": {"type": "str", "choices": list(STATES), "default": "inspected"},
    "port": {"type": "int", "default": 5672},
    "directory": {"type": "path"},
    "cookie": {"type": "str", "default": "", "no_log": True},
    "program": {"type": "path", "default": ""},
    "found": {"type": "list", "elements": "dict", "default": []},
}


def main() -> None:
    """Run the module."""
    needs_files = [("state", state, ["directory"]) for state in ("inspected", "startable")]
    module = AnsibleModule(ARGUMENTS, required_if=needs_files, supports_check_mode=True)
    run(module, STATES[module.params["state"]])


if __name__ == "__main__":
    main()
