"""The queues of a RabbitMQ cluster: where quorum queues have members, and giving them what they lack."""

from __future__ import annotations

import subprocess
import time
from collections import Counter
from typing import TYPE_CHECKING, Any

from ansible.module_utils.clusterkit_rabbitmq import BrokerError
from ansible.module_utils.clusterkit_rabbitmq_member import remedy, wait_until

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from ansible.module_utils.clusterkit_rabbitmq import Api

# Seconds a command of RabbitMQ may take; growing copies what the queues hold.
_TIMEOUT = 600
# Queues that are named in a message; the others are counted.
_SHOWN = 3


class Queues:
    """The quorum queues, and others that hold messages, as the node's API lists them."""

    def __init__(self, api: Api) -> None:
        columns = "name,vhost,type,durable,node,leader,members,online,messages"
        self._all = api.request("GET", f"queues?columns={columns}")
        self.quorum = [queue for queue in self._all if queue["type"] == "quorum"]

    def lacking(self, nodes: Sequence[str]) -> list[str]:
        """Return which of `nodes` are not members of every quorum queue."""
        return [node for node in nodes if any(node not in queue["members"] for queue in self.quorum)]

    def silent(self) -> list[tuple[str, str]]:
        """Return queue and node of each member that does not answer."""
        return [
            (queue["name"], node)
            for queue in self.quorum
            for node in sorted(set(queue["members"]).difference(queue["online"]))
        ]

    def on(self, node: str) -> list[str]:
        """Return the names of the quorum queues that have a member on `node`, whether it lives or not."""
        return [queue["name"] for queue in self.quorum if node in queue["members"]]

    def skewed(self, nodes: Sequence[str]) -> bool:
        """Tell whether a node leads clearly more queues than an equal share."""
        leaders = Counter(queue.get("leader") for queue in self.quorum)
        # RabbitMQ itself is content with one more than the share, rounded down.
        return any(leaders[node] > len(self.quorum) // len(nodes) + 2 for node in nodes)

    def lost_with(self, leaving: str, staying: frozenset[str]) -> list[str]:
        """Return, in words, what would be lost without the node `leaving`."""
        without = [
            queue["name"]
            for queue in self.quorum
            if leaving in queue["members"]
            and 2 * len(staying.intersection(queue["members"], queue["online"])) <= len(queue["members"])
        ]
        found = [f"queues would lose their quorum: {listed(without)}"] if without else []
        for queue in self._all:
            held = queue.get("messages", 0) if queue.get("durable") else 0
            if queue["type"] != "quorum" and queue.get("node") == leaving and held:
                found.append(f"the {queue['type']} queue {queue['name']} has {held} messages there alone")
        return found


def listed(names: Sequence[str]) -> str:
    """Return the first of the names, and how many more there are."""
    more = f" and {len(names) - _SHOWN} more" if len(names) > _SHOWN else ""
    return ", ".join(names[:_SHOWN]) + more


def repair(options: Mapping[str, Any], node: str) -> str:
    """Return how to repair the queue members on `node`."""
    otherwise = (
        remedy(options, "replace", node)
        if len(options["members"]) > 1
        else "recreate the queue (docs/howto/brokers.md#a-single-broker)"
    )
    return f"{remedy(options, 'restart', node)}; if that does not help: {otherwise}"


def called(options: Mapping[str, Any], command: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run one of the node's commands and return how it ended."""
    return subprocess.run(
        [f"{options['commands']}/{command}", *arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
        timeout=_TIMEOUT,
    )


def fill(
    options: Mapping[str, Any], api: Api, *, check_mode: bool, deadline: float, online: bool = True
) -> list[str]:
    """Give each quorum queue a member on every node; return what was changed.

    With `online`, also wait until every member answers.

    Raises:
        BrokerError: a queue lacks a member still, or has one that does not answer.
    """
    nodes = sorted(options["members"])
    lacking = Queues(api).lacking(nodes)
    if not check_mode:
        for node in lacking:
            _grow(options, node, deadline)
        _await_members(options, api, nodes, deadline, online=online)
    return [f"quorum queues have a member on {node}" for node in lacking]


def _grow(options: Mapping[str, Any], node: str, deadline: float) -> None:
    """Give every quorum queue a member on `node`.

    One that has just got a member refuses the next until that one has caught up, and the command succeeds. A
    member that is started already, as after a command that was interrupted, joins by itself.
    """

    def refusals() -> list[str]:
        done = called(options, "rabbitmq-queues", "grow", node, "all")
        if done.returncode:
            raise BrokerError(f"{problem}\n{(done.stdout + done.stderr).strip()}")
        lines = done.stdout.splitlines()
        return [line for line in lines if "error: " in line and "already_started" not in line]

    problem = f"the queues cannot be given a member on {node}:"
    left = wait_until(refusals, deadline - time.monotonic())
    if left:
        raise BrokerError("\n".join([problem, *left]))


def _await_members(
    options: Mapping[str, Any], api: Api, nodes: Sequence[str], deadline: float, *, online: bool
) -> None:
    """Wait until every quorum queue has a member on each of `nodes`; with `online`, one that answers."""
    without: list[tuple[str, str]] = []

    def problems() -> list[str]:
        without.clear()  # when the node does not answer, no member is known to be missing
        queues = Queues(api)
        silent = queues.silent() if online else []
        without.extend([("some", node) for node in queues.lacking(nodes)] or silent)
        return [f"{queue} on {node}" for queue, node in without]

    # The figures are up to some seconds old.
    left = wait_until(problems, deadline - time.monotonic())
    if left:
        way_out = f" Next: {repair(options, without[0][1])}" if without else ""
        raise BrokerError(f"there are quorum queues without a member that answers: {listed(left)}.{way_out}")
