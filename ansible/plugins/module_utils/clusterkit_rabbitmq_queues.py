"""Inspects the members of quorum queues and adds missing ones."""

from __future__ import annotations

import subprocess
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from ansible.module_utils.clusterkit_rabbitmq import Api, BrokerError
from ansible.module_utils.clusterkit_rabbitmq_member import remedy, wait_until

# Timeout of a RabbitMQ CLI call in seconds. Growing a queue copies all its messages.
_TIMEOUT = 600
# Seconds after which a member that is still missing is added again. The API's metrics lag by 5 s.
_GROW_INTERVAL = 15
# Maximum number of queues listed in a message.
_MAX_LISTED = 3


class Queues:
    """A snapshot of the cluster's queues from the management API."""

    def __init__(self, api: Api) -> None:
        columns = "name,vhost,type,durable,node,leader,members,online,messages"
        self._all = api.request("GET", f"queues?columns={columns}")
        self.quorum = [queue for queue in self._all if queue["type"] == "quorum"]
        self.by_vhost: dict[str, list[dict[str, Any]]] = {}
        for queue in self.quorum:
            self.by_vhost.setdefault(queue["vhost"], []).append(queue)

    def lacking(self, nodes: Sequence[str]) -> list[str]:
        """Return the `nodes` on which at least one quorum queue has no member."""
        return [node for node in nodes if any(node not in queue["members"] for queue in self.quorum)]

    def offline(self) -> list[tuple[str, str]]:
        """Return (queue, node) for each member that is not online."""
        return [
            (queue["name"], node)
            for queue in self.quorum
            for node in sorted(set(queue["members"]).difference(queue["online"]))
        ]

    def on(self, node: str) -> list[str]:
        """Return the names of the quorum queues that have a member, running or not, on `node`."""
        return [queue["name"] for queue in self.quorum if node in queue["members"]]

    def skewed(self, nodes: Sequence[str]) -> bool:
        """Return whether the number of queue leaders on any node exceeds the average by more than two."""
        leaders = Counter(queue.get("leader") for queue in self.quorum)
        # RabbitMQ's own rebalancing accepts one more than the share, rounded down.
        return any(leaders[node] > len(self.quorum) // len(nodes) + 2 for node in nodes)

    def lost_with(self, leaving: str, staying: frozenset[str]) -> list[str]:
        """Describe the queues that would lose their quorum or messages if the node `leaving` were removed."""
        without = [
            queue["name"]
            for queue in self.quorum
            if leaving in queue["members"]
            and 2 * len(staying.intersection(queue["members"], queue["online"])) <= len(queue["members"])
        ]
        problems = [f"queues would lose their quorum: {abbreviate(without)}"] if without else []
        for queue in self._all:
            if queue["name"].startswith("celeryev."):  # the history's recorder declares another queue
                continue
            held = queue.get("messages", 0) if queue.get("durable") else 0
            if queue["type"] != "quorum" and queue.get("node") == leaving and held:
                problems.append(
                    f"the {queue['type']} queue {queue['name']} has {held} messages only on that node"
                )
        return problems


def abbreviate(names: Sequence[str]) -> str:
    """Join `names` for a message. Shorten a long list to its first names and "and N more"."""
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return ", ".join(names[:_MAX_LISTED]) + more


def repair_advice(options: Mapping[str, Any], node: str) -> str:
    """Return advice, for an error message, on how to repair the quorum queue members on `node`."""
    otherwise = (
        remedy(options, "replace", node)
        if len(options["members"]) > 1
        else "recreate the queue (docs/howto/brokers.md#a-single-broker)"
    )
    return f"{remedy(options, 'restart', node)}; if that does not help: {otherwise}"


def run_cli(options: Mapping[str, Any], command: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a RabbitMQ CLI tool, such as rabbitmqctl, for this node and return the completed process."""
    return subprocess.run(
        [f"{options['commands']}/{command}", *arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=_TIMEOUT,
    )


def add_missing_members(
    options: Mapping[str, Any], api: Api, *, check_mode: bool, deadline: float, online: bool = True
) -> list[str]:
    """Give each quorum queue a member on every node and return the changes.

    With `online`, also wait until every member responds.

    Raises:
        BrokerError: A member is still missing or unresponsive at the deadline.
    """
    nodes = sorted(options["members"])
    if check_mode:
        added = Queues(api).lacking(nodes)
    else:
        added = _converge_members(options, api, nodes, deadline, online=online)
    return [f"quorum queues have a member on {node}" for node in added]


def _grow(options: Mapping[str, Any], node: str, deadline: float) -> None:
    """Give every quorum queue a member on `node`, retrying until `deadline`.

    A queue rejects a new member until the previously added member has caught up. `rabbitmq-queues grow` still
    exits with 0, so its output is checked. `already_started` is not an error: that member joins by itself.
    """

    def refusals() -> list[str]:
        done = run_cli(options, "rabbitmq-queues", "grow", node, "all")
        if done.returncode:
            raise BrokerError(f"{problem}\n{(done.stdout + done.stderr).strip()}")
        lines = done.stdout.splitlines()
        return [line for line in lines if "error: " in line and "already_started" not in line]

    problem = f"cannot add quorum queue members on {node}:"
    left = wait_until(refusals, deadline - time.monotonic())
    if left:
        raise BrokerError("\n".join([problem, *left]))


def _converge_members(
    options: Mapping[str, Any], api: Api, nodes: Sequence[str], deadline: float, *, online: bool
) -> list[str]:
    """Add members until each quorum queue has one on all `nodes`, and return the nodes that got members.

    With `online`, members must respond.
    """
    without: list[tuple[str, str]] = []
    grow_again_at: dict[str, float] = {}

    def problems() -> list[str]:
        without.clear()  # if the query fails, no member is known to be missing
        for node in Queues(api).lacking(nodes):
            if time.monotonic() >= grow_again_at.get(node, 0):
                _grow(options, node, deadline)
                grow_again_at[node] = time.monotonic() + _GROW_INTERVAL
        queues = Queues(api)
        offline = queues.offline() if online else []
        without.extend([("some", node) for node in queues.lacking(nodes)] or offline)
        return [f"{queue} on {node}" for queue, node in without]

    # The API's metrics can be several seconds old, so its first answer may not show every missing member.
    left = wait_until(problems, deadline - time.monotonic())
    if left:
        advice = f" Next: {repair_advice(options, without[0][1])}" if without else ""
        raise BrokerError(f"quorum queues have missing or unresponsive members: {abbreviate(left)}.{advice}")
    return sorted(grow_again_at)
