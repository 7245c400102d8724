#!/usr/bin/python
"""Ansible module: tell whether a RabbitMQ cluster can do without one of its nodes, or wait until it can."""

from __future__ import annotations

import http.client
import re
import time
import urllib.error
from typing import TYPE_CHECKING, Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_capabilities import of as capabilities_of
from ansible.module_utils.clusterkit_quorum import BROKEN, UNKNOWN, critical_queues, members_down
from ansible.module_utils.clusterkit_rabbitmq import BrokerError, View, version_of
from ansible.module_utils.clusterkit_rabbitmq_member import MEMBER, remedy, run, wait_until
from ansible.module_utils.clusterkit_rabbitmq_queues import Queues, called, fill, listed, repair

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from ansible.module_utils.clusterkit_rabbitmq import Api

DOCUMENTATION = r"""
---
module: rabbitmq_gate
short_description: Wait until a RabbitMQ cluster can do without one of its nodes
description:
  - For before and after a node is restarted, and before it is taken out of the cluster.
  - Almost everything is asked of the node's own HTTP API. How far each member of a queue is, a command tells,
    for the API's figures are seconds old.
extends_documentation_fragment: [rabbitmq_connection, rabbitmq_member]
options:
  state:
    description:
      - V(restartable) waits until the cluster can do without the node for a while, and gives each quorum
        queue a member on every node before. All members run, none has an alarm, no queue would lose its
        quorum, and no queue has a member on another node that is down or behind. If members on the node
        itself are down, the restart repairs them, so it only must not cost another queue its quorum.
      - V(synced) waits until each member of every quorum queue answers and has what the others have.
        Members on the node that do not start are deleted and added again, if the queue's other members work.
      - V(removable) fails when the cluster cannot do without the node O(leaving), or would lose messages.
    type: str
    choices: [restartable, synced, removable]
    required: true
  commands:
    description: Directory with the node's commands. Needed with V(restartable) and V(synced).
    type: path
  leaving:
    description: Erlang name of the node to go. Needed with V(removable).
    type: str
attributes:
  check_mode:
    support: full
author:
  - clusterkit
"""

EXAMPLES = r"""
- name: Wait until the cluster can do without the node
  rabbitmq_gate:
    state: restartable
    node: rabbit-demo@h1.demo.internal
    members: [rabbit-demo@h1.demo.internal, rabbit-demo@h2.demo.internal, rabbit-demo@h3.demo.internal]
    url: https://192.0.2.1:15671
    username: operator
    password: "{{ rabbitmq_operator_password }}"
    ca: "{{ rabbitmq_ca }}"
    commands: /opt/clusterkit/bin
"""

RETURN = r"""
changes:
  description: What was repaired.
  type: list
  elements: str
  returned: with V(restartable) and V(synced)
version:
  description: RabbitMQ's version, as the running node says.
  type: str
  returned: with V(restartable)
serves:
  description: False if the node has lost its metadata, so that it has no clients and cannot be drained.
  type: bool
  returned: with V(restartable)
member:
  description: Whether the leaving node is a member of the cluster.
  type: bool
  returned: with V(removable)
queues:
  description: Names of the quorum queues that have a member on the leaving node, whether it lives or not.
  type: list
  elements: str
  returned: with V(removable)
shrink:
  description: Whether the queues' members have to be taken off the node before the cluster forgets it.
  type: bool
  returned: with V(removable)
"""

# Seconds for RabbitMQ's answer, as an argument; without it the command would wait for ever.
_EVAL = "60"

# What helps against an alarm, by the last letters of what `View` says.
_ALARMS = {
    "mory": "let the workers empty the queues, or give the host more memory",
    "disk": "free space on the host's disk",
}

# Seconds that a restarted node's members may be down before they are rebuilt. Statistics lag by 5 s.
_GRACE = 30
# The fewest members of which the others are a majority, and so have every confirmed message.
_REDUNDANT = 3

# A member of a quorum queue is behind when its log has this many entries less than others have committed.
# Under load each always lacks some; thousands are caught up with in less than a second.
_IN_STEP = 1000
# Asked of all queues at once: RabbitMQ's own command takes one at a time, and a second each.
_MEMBERS_BEHIND = """
Get = fun(Keys, Member) ->
    hd([Value || Key <- Keys, Value <- [proplists:get_value(Key, Member)], is_integer(Value)] ++ [none]) end,
Lag = fun(Member, Committed) ->
    case Get([<<"Last Written">>, <<"Log Index">>, <<"Last Log Index">>], Member) of
        none -> down;
        Written -> Committed - Written end end,
lists:append([
    begin
        {resource, VHost, queue, Name} = amqqueue:get_name(Queue),
        Members = case rabbit_quorum_queue:status(VHost, Name) of {error, _} -> []; Found -> Found end,
        Committed = lists:max([0 | [Index || Member <- Members,
                                    Index <- [Get([<<"Commit Index">>], Member)], is_integer(Index)]]),
        [{Name, proplists:get_value(<<"Node Name">>, Member), Lag(Member, Committed)}
         || Member <- Members, Lag(Member, Committed) > IN_STEP]
    end || Queue <- rabbit_amqqueue:list_by_type(rabbit_quorum_queue)]).
""".replace("IN_STEP", str(_IN_STEP))
_MEMBER = re.compile(r"""\{<<"([^"]*)">>,\s*'?([^',]+)'?,\s*(down|\d+)\}""")
# The Raft state of every member, from the table on which RabbitMQ bases its check for critical queues.
_MEMBER_STATES = """
Tables = rabbit_misc:append_rpc_all_nodes(
    rabbit_nodes:all_running(), rabbit_quorum_queue, all_replica_states, []),
[{element(4, amqqueue:get_name(Queue)), Node, maps:get(element(1, amqqueue:get_pid(Queue)), States, noproc)}
 || Queue <- rabbit_amqqueue:list_by_type(rabbit_quorum_queue), {Node, States} <- Tables,
    lists:member(Node, rabbit_amqqueue:get_quorum_nodes(Queue))].
"""
# The same on RabbitMQ 4, where a queue's status includes it.
_RAFT_STATES = """
[{Name, proplists:get_value(<<"Node Name">>, Member), proplists:get_value(<<"Raft State">>, Member)}
 || Queue <- rabbit_amqqueue:list_by_type(rabbit_quorum_queue),
    {resource, VHost, queue, Name} <- [amqqueue:get_name(Queue)],
    Member <- rabbit_quorum_queue:status(VHost, Name)].
"""
_STATE = re.compile(r"""\{<<"([^"]*)">>,\s*'?([^',]+)'?,\s*(\w+)\}""")
# Removes the registration of this node's member of the queue `_1`: see `Capabilities.keeps_deleted_members`.
_UNREGISTER = """
{ok, Queue} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"/">>, queue, _1)),
ok = dets:delete(ra_directory_reverse, element(1, amqqueue:get_pid(Queue))).
"""


def await_restartable(options: Mapping[str, Any], api: Api) -> dict[str, Any]:
    """Wait until the cluster can do without this node; return what was mended for that, and its version.

    Raises:
        BrokerError: it cannot; says what is in the way and what helps.
    """
    deadline = time.monotonic() + options["timeout"]
    several = len(options["members"]) > 1
    if _lost_metadata(options, api):
        _gate(options, lambda: _problems_of_others(options), deadline)
        version = called(options, "rabbitmqctl", "version").stdout.strip()
        return {"changes": [], "version": version, "serves": False}
    _gate(options, lambda: in_the_way(options, View.of(api)), deadline)
    # Or queues whose members all are on this node would keep it from being restarted. 3.10 does not do it.
    changes = fill(options, api, check_mode=False, deadline=deadline, online=False) if several else []
    _gate(options, lambda: in_the_way(options, View.of(api)) or needed(options, api), deadline)
    _gate(options, lambda: behind(options, but=options["node"]), deadline)
    return {"changes": changes, "version": version_of(api), "serves": True}


def _lost_metadata(options: Mapping[str, Any], api: Api) -> bool:
    """Return whether the node refuses the login because it knows no users, and others can stand in for it.

    After a full disk, RabbitMQ 4.3.6 keeps running without its metadata store until it is restarted.
    """
    if len(options["members"]) < _REDUNDANT:
        return False
    try:
        version_of(api)
    except urllib.error.HTTPError as error:
        if error.code == http.HTTPStatus.UNAUTHORIZED:
            users = called(options, "rabbitmqctl", "--quiet", "--timeout", _EVAL, "list_users")
            return not users.returncode and not users.stdout.strip()
    except (OSError, http.client.HTTPException):
        pass  # the usual checks wait for a node that does not answer
    return False


def _problems_of_others(options: Mapping[str, Any]) -> list[str]:
    """Return why the other nodes cannot stand in for one that cannot describe the cluster itself."""
    node = options["node"]
    others = [name for name in options["members"] if name != node]

    def ask(name: str, *arguments: str, command: str = "rabbitmqctl") -> Any:
        return called(options, command, "--node", name, "--quiet", "--timeout", _EVAL, *arguments)

    for name in others:
        users = ask(name, "list_users")
        if users.returncode or not users.stdout.strip():
            return [f"{name} is down or has lost its metadata too (stop and start the whole cluster)"]
    if ask(others[0], "check_alarms", command="rabbitmq-diagnostics").returncode:
        return ["a disk or memory alarm is in effect"]
    states = _STATE.findall(ask(others[0], "eval", _RAFT_STATES).stdout)
    if not states:
        return [f"{others[0]} does not list the queues' members"]
    stuck = [f"{queue} on {name}" for queue, name, state in states if name != node and state in BROKEN]
    if stuck:
        return [f"queues have members that are down: {listed(stuck)}"]
    return behind(options, but=node, ask=others[0])


def _gate(options: Mapping[str, Any], problems: Callable[[], Sequence[str]], deadline: float) -> None:
    left = wait_until(problems, deadline - time.monotonic())
    if left:
        raise BrokerError(
            f"{options['node']} is not restarted, because the cluster cannot do without it:"
            f" {'; '.join(left)}. This was so for {options['timeout']} s. Mend it and run the command again"
        )


def in_the_way(options: Mapping[str, Any], view: View) -> list[str]:
    """Return, in words, what keeps any node of the cluster from being restarted, and what helps."""
    members = frozenset(options["members"])
    away = [(name, "has not joined") for name in sorted(members - view.members)]
    away += [(name, "does not run") for name in sorted((members & view.members) - view.running)]
    found = [f"{name} {what} ({remedy(options, 'start', name)})" for name, what in away]
    found += [
        f"{name} is cut off from others (it comes back when they reach each other: look at the network)"
        for name in sorted(view.parted)
    ]
    return found + [
        f"{alarm} alarm, publishers are held back ({_ALARMS[alarm[-4:]]})" for alarm in view.alarms
    ]


def _down(options: Mapping[str, Any], api: Api) -> dict[str, list[str]]:
    if len(options["members"]) == 1:
        return {}
    down: dict[str, list[str]] = members_down(Queues(api).quorum, options["members"], api.query)
    # RabbitMQ 3.10 tells only a command which member is stuck. `needed` still refuses if that fails.
    if unknown := down.pop(UNKNOWN, None):
        done = called(options, "rabbitmqctl", "--quiet", "--timeout", _EVAL, "eval", _MEMBER_STATES)
        for queue, node, state in _STATE.findall(done.stdout):
            if queue in unknown and state in BROKEN:
                down.setdefault(node, []).append(queue)
    return down


def _described(options: Mapping[str, Any], down: Mapping[str, list[str]]) -> list[str]:
    return [
        f"queues have members that are down on {node}: {listed(queues)} ({repair(options, node)})"
        for node, queues in down.items()
    ]


def needed(options: Mapping[str, Any], api: Api) -> list[str]:
    """Return, in words, why the queues cannot do without this node."""
    down = _down(options, api)
    own = down.pop(options["node"], [])
    if not own:
        return _described(options, down) or critical(api)
    # RabbitMQ also reports queues whose member here is down, although the restart takes nothing from them.
    at_risk = sorted(set(critical_queues(api.query)).difference(own))
    if at_risk:
        return [f"queues would lose their quorum: {listed(at_risk)}", *_described(options, down)]
    return []


def critical(api: Api) -> list[str]:
    """Return, in words, which queues would lose their quorum without this node."""
    reason = api.problem("node-is-quorum-critical")
    return [f"queues would lose their quorum: {reason}"] if reason else []


def behind(options: Mapping[str, Any], but: str = "", ask: str = "") -> list[str]:
    """Return, in words, which queue members do not answer or are behind, except those on the node `but`.

    `ask` is the node to query instead of this one.
    """
    if len(options["members"]) == 1:
        return []
    at = ("--node", ask) if ask else ()
    done = called(options, "rabbitmqctl", *at, "--quiet", "--timeout", _EVAL, "eval", _MEMBERS_BEHIND)
    if done.returncode:
        return [f"the queues' members cannot be asked: {(done.stdout + done.stderr).strip()}"]
    found = [member for member in _MEMBER.findall(done.stdout) if member[1] != but]
    if not found:
        return []
    names = [
        f"{queue} on {node} " + ("does not answer" if lag == "down" else f"is {lag} entries behind")
        for queue, node, lag in found
    ]
    way_out = f"they catch up by themselves; if one does not: {repair(options, found[0][1])}"
    return [f"queues have members that are not in step: {listed(names)} ({way_out})"]


def rebuild(options: Mapping[str, Any], api: Api) -> list[str]:
    """Replace this node's members that stay down with fresh copies from the leader; return what was changed.

    A full disk can leave a gap in a member's log, and the member then crashes at every start (RabbitMQ 4.0.5:
    `missing_key`). A queue that has a member down on another node too is left alone.

    Raises:
        BrokerError: RabbitMQ refused to delete or add a member.
    """
    node = options["node"]
    broken = {queue["name"] for queue in Queues(api).quorum if len(queue["members"]) >= _REDUNDANT}

    def still_down() -> list[str]:
        down = _down(options, api)
        broken.intersection_update(down.pop(node, ()))
        broken.difference_update(*down.values())
        return sorted(broken)

    names = sorted(broken.intersection(wait_until(still_down, min(_GRACE, options["timeout"]))))
    for name in names:
        steps = {
            "delete_member": ("rabbitmq-queues", "delete_member", name, node),
            "unregister": ("rabbitmqctl", "--quiet", "--timeout", _EVAL, "eval", _UNREGISTER, name),
            "add_member": ("rabbitmq-queues", "add_member", name, node),
        }
        if not capabilities_of(version_of(api)).keeps_deleted_members:
            del steps["unregister"]
        for step, command in steps.items():
            done = called(options, *command)
            if done.returncode:
                raise BrokerError(
                    f"the member of queue {name} on {node} could not be rebuilt: {step} failed:"
                    f" {(done.stdout + done.stderr).strip()}\nNext: {remedy(options, 'replace', node)}"
                )
    return [f"the member of queue {name} on {node} was rebuilt" for name in names]


def await_synced(options: Mapping[str, Any], api: Api) -> dict[str, Any]:
    """Wait until each member of every quorum queue has what the others have.

    Raises:
        BrokerError: one has not.
    """

    def problems() -> list[str]:
        own = {node: queues for node, queues in _down(options, api).items() if node == options["node"]}
        return _described(options, own) or behind(options)

    changes = rebuild(options, api)
    left = wait_until(problems, options["timeout"])
    if left:
        raise BrokerError(
            f"{options['node']} is back, but after {options['timeout']} s {'; '.join(left)}. The nodes"
            " after it are left as they are; run the command again when it has caught up"
        )
    return {"changes": changes}


def check_removable(options: Mapping[str, Any], api: Api) -> dict[str, Any]:
    """Refuse to remove a node that the cluster needs; return whether it is a member, and of what queues.

    Raises:
        BrokerError: says what would be lost.
    """
    leaving = options["leaving"]
    view, queues = View.of(api), Queues(api)
    member, on_leaving = leaving in view.members, queues.on(leaving)
    by_itself = member and capabilities_of(version_of(api)).forget_shrinks
    result = {"member": member, "queues": on_leaving, "shrink": bool(on_leaving) and not by_itself}
    if not member:
        return result
    staying = (view.members & view.running) - view.parted - {leaving}
    if len(view.members) == 1:
        problems = ["it is the only one"]
    elif 2 * len(staying) <= len(view.members):
        problems = [
            f"the others that run are {len(staying)} of {len(view.members)}, no majority, and would pause"
        ]
    else:
        problems = queues.lost_with(leaving, staying)
    if problems:
        raise BrokerError(f"{leaving} cannot be taken out of the cluster: {'; '.join(problems)}")
    return result


def act(options: Mapping[str, Any], api: Api) -> dict[str, Any]:
    """Do what the option `state` says and return the result."""
    actions: dict[str, Callable[[Mapping[str, Any], Api], dict[str, Any]]] = {
        "restartable": await_restartable,
        "synced": await_synced,
        "removable": check_removable,
    }
    return actions[options["state"]](options, api)


ARGUMENTS: dict[str, Any] = {
    **MEMBER,
    "state": {"type": "str", "choices": ["restartable", "synced", "removable"], "required": True},
    "commands": {"type": "path"},
    "leaving": {"type": "str"},
}


def main() -> None:
    """Run the module."""
    needs = [
        ("state", "restartable", ["commands"]),
        ("state", "synced", ["commands"]),
        ("state", "removable", ["leaving"]),
    ]
    run(AnsibleModule(ARGUMENTS, required_if=needs, supports_check_mode=True), act)


if __name__ == "__main__":
    main()
