"""Finds quorum queue members (replicas) that are broken although their broker node is running.

After a node's disk was full, RabbitMQ 4.0.5 can leave a member without a process, or a member that never
catches up with the leader. Either member stays broken until the node is restarted. A member with a gap in
its Raft log crashes at every start (`missing_key`), and must be rebuilt from the others.

Uses only the standard library: the Ansible modules import this file as `clusterkit_quorum`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping

    #: Returns the JSON body of a path of the HTTP API, whatever its status; None if there is none.
    Query = Callable[[str], Any]

#: The node name used when RabbitMQ does not report which member is down.
UNKNOWN: Final = "unknown"
#: Raft states of a member that stores nothing. Others, such as `pre_vote`, may be another node's fault.
BROKEN: Final = ("noproc", "await_condition")
#: The fewest members with which a queue survives the loss of one.
REDUNDANT: Final = 3
#: Removes the registration of this node's member of the queue `_1` in the virtual host `_2`:
#: see `Capabilities.keeps_deleted_members`.
_UNREGISTER: Final = """
{ok, Queue} = rabbit_amqqueue:lookup(rabbit_misc:r(_2, queue, _1)),
ok = dets:delete(ra_directory_reverse, element(1, amqqueue:get_pid(Queue))).
"""
#: Requests for Raft states after which none is expected. If a node has just died, each fails after seconds.
_ATTEMPTS: Final = 3


def rebuild_steps(vhost: str, queue: str, node: str, *, unregister: bool) -> dict[str, tuple[str, ...]]:
    """Return, by name, the commands that replace the local ``node``'s member of ``queue`` with a new copy."""
    forget = {"unregister": ("rabbitmqctl", "--quiet", "--timeout", "60", "eval", _UNREGISTER, queue, vhost)}
    return {
        "delete_member": ("rabbitmq-queues", "delete_member", "-p", vhost, queue, node),
        **(forget if unregister else {}),
        "add_member": ("rabbitmq-queues", "add_member", "-p", vhost, queue, node),
    }


def critical_queues(query: Query) -> list[str]:
    """Return the queues that would lose their quorum if one more member stopped."""
    response = query("health/checks/node-is-quorum-critical") or {}
    return [queue["name"] for queue in response.get("queues", ())]


def nodes_of(queues: Iterable[Mapping[str, Any]], query: Query) -> list[dict[str, Any]]:
    """Return the nodes with members of ``queues``, like ``/api/nodes``, which needs the tag `monitoring`."""
    known = [queue for queue in queues if queue.get("members") and "online" in queue]
    online = {node for queue in known for node in queue["online"]}
    alarms = {
        (alarm["node"], alarm["resource"])
        for alarm in (query("health/checks/alarms") or {}).get("alarms", ())
    }
    names = {node for queue in known for node in queue["members"]} | {node for node, _ in alarms}
    return [
        {
            "name": name,
            "running": name in online or any(node == name for node, _ in alarms),
            "mem_alarm": (name, "memory") in alarms,
            "disk_free_alarm": (name, "disk") in alarms,
        }
        for name in sorted(names)
    ]


def members_down(
    queues: Iterable[Mapping[str, Any]], running: Collection[str], query: Query, vhost: str
) -> dict[str, list[str]]:
    """Map each ``running`` broker node to the quorum queues whose member (replica) on that node is down.

    ``queues`` is the HTTP API's list of the queues in ``vhost``, and ``query`` sends further API requests. A
    member that is starting or catching up briefly counts as down, so check again before reporting it.

    ``/api/queues`` can list a broken member as online. This function therefore also requests the Raft state
    of one sample queue, and of each queue that is one failure away from losing its quorum. RabbitMQ 3.10
    cannot report that state, so its at-risk queues are listed under the key `UNKNOWN` instead of a node.
    """
    quorum = {queue["name"]: queue for queue in queues if queue.get("members") and "online" in queue}
    down = {
        (node, name)
        for name, queue in quorum.items()
        for node in queue["members"]
        if node not in queue["online"]
    }
    members = {node for queue in quorum.values() for node in queue["members"]}
    if quorum and members.issubset(running):  # otherwise each request may wait for the missing node
        critical = quorum.keys() & (critical_queues(query) if len(members) >= REDUNDANT else ())
        has_answered = False
        for number, name in enumerate(sorted({min(quorum), *critical} - {name for _, name in down})):
            path = f"queues/quorum/{quote(vhost, safe='')}/{quote(name, safe='')}/status"
            states = query(path) if has_answered or number < _ATTEMPTS else None
            if isinstance(states, list):
                has_answered = True
                down |= {(state["Node Name"], name) for state in states if state.get("Raft State") in BROKEN}
            elif name in critical and len(quorum[name]["members"]) >= REDUNDANT:
                down.add((UNKNOWN, name))
    found: dict[str, list[str]] = {}
    for node, name in sorted(down):
        if node in running or node == UNKNOWN:
            found.setdefault(node, []).append(name)
    return found
