#!/usr/bin/python
"""Ansible module: check that a RabbitMQ node can be restarted or removed safely.

Queries the node's HTTP API. Reads replication lag with `rabbitmqctl` from the directory `commands`, because
the API's metrics are seconds old.

States:
    restartable: Give each quorum queue a member on every node. Wait until all nodes run without alarms, no
        queue would lose its quorum, and no member on another node is down or lagging. If members on this
        node are down, the restart repairs them, and must only keep the other queues' quorum. Returns
        `changes`, `version`, and `serves`. That is false if the node has no database or does not answer;
        then the other nodes are asked instead, and the node cannot be drained.
    synced: Wait until all members of quorum queues have caught up. Members on this node that fail to start
        are deleted and added again, if the queue's other members are healthy. Returns `changes`.
    removable: Fail if removing the node `leaving` would lose a quorum or messages. Returns whether the node
        is a `member`, the quorum `queues` with a member on it, and `shrink`: whether those members must be
        deleted before `forget_cluster_node`.
"""

from __future__ import annotations

import http.client
import re
import time
from typing import TYPE_CHECKING, Any

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.clusterkit_broker_phase import QUERY, Phase, Report
from ansible.module_utils.clusterkit_capabilities import of as capabilities_of
from ansible.module_utils.clusterkit_quorum import (
    BROKEN,
    UNKNOWN,
    critical_queues,
    members_down,
    rebuild_steps,
)
from ansible.module_utils.clusterkit_rabbitmq import BrokerError, View, version_of
from ansible.module_utils.clusterkit_rabbitmq_member import MEMBER, remedy, run, wait_until
from ansible.module_utils.clusterkit_rabbitmq_queues import (
    Queues,
    abbreviate,
    add_missing_members,
    repair_advice,
    run_cli,
)

if TYPE_CHECKING:
    import subprocess
    from collections.abc import Callable, Mapping, Sequence

    from ansible.module_utils.clusterkit_rabbitmq import Api

DOCUMENTATION = """
module: rabbitmq_gate
short_description: Check that a RabbitMQ node is safe to restart or remove
description:
  - Waits until no queue would lose its quorum, or until a restarted node's replicas have caught up.
  - Internal to clusterkit. The docstring of its source file has the details.
"""

# Without --timeout (in seconds), rabbitmqctl waits forever.
_CLI_OPTIONS = ("--quiet", "--timeout", "60")

# Advice for each resource in `View.alarms`.
_ALARM_ADVICE = {
    "memory": "let the workers empty the queues, or give the host more memory",
    "disk": "free space on the host's disk",
}

# Seconds that a restarted node's members may be down before they are rebuilt. Statistics lag by 5 s.
_GRACE = 30
# With at least this many members, the remaining ones are a majority and hold every confirmed message.
_MIN_REDUNDANT_MEMBERS = 3

# Maximum number of committed log entries that a quorum queue member may lack and still count as in sync.
# Some lag is normal under load, and a member catches up on thousands of entries in under a second.
_MAX_LAG = 1000
# Queries all queues at once. RabbitMQ's own command handles one queue per call and takes a second each time.
# A queue whose status is an error is listed with one member that is down, on the node `UNKNOWN`.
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
        Members = case rabbit_quorum_queue:status(VHost, Name) of
            [_ | _] = Found -> Found;
            _ -> [[{<<"Node Name">>, unknown}]] end,
        Committed = lists:max([0 | [Index || Member <- Members,
                                    Index <- [Get([<<"Commit Index">>], Member)], is_integer(Index)]]),
        [{Name, proplists:get_value(<<"Node Name">>, Member), Lag(Member, Committed)}
         || Member <- Members, Lag(Member, Committed) > IN_STEP]
    end || Queue <- rabbit_amqqueue:list_by_type(rabbit_quorum_queue)]).
""".replace("IN_STEP", str(_MAX_LAG))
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
# An item in the result of those three queries: the queue, the node, and the lag or the state.
_MEMBER = re.compile(r"""\{<<"([^"]*)"(?:/utf8)?>>,\s*'?([^',]+)'?,\s*(\w+)\}""")


def await_restartable(options: Mapping[str, Any], api: Api) -> dict[str, Any]:
    """Wait until this RabbitMQ node can be restarted safely, adding any missing quorum queue members.

    Raises:
        BrokerError: A restart is still unsafe after the timeout. The message gives the reason and the fix.
    """
    deadline = time.monotonic() + options["timeout"]
    several = len(options["members"]) > 1
    if _is_sick(options, api):
        _wait_until_safe(options, lambda: _problems_of_others(options), deadline)
        version = run_cli(options, "rabbitmqctl", "version").stdout.strip()
        return {"changes": [], "version": version, "serves": False}
    _wait_until_safe(options, lambda: cluster_problems(options, View.of(api)), deadline)
    # A queue whose only member is on this node would block the restart. RabbitMQ 3.10 does not grow queues.
    changes = (
        add_missing_members(options, api, check_mode=False, deadline=deadline, online=False)
        if several
        else []
    )
    _wait_until_safe(
        options, lambda: cluster_problems(options, View.of(api)) or quorum_problems(options, api), deadline
    )
    _wait_until_safe(options, lambda: lagging_members(options, exclude=options["node"]), deadline)
    return {"changes": changes, "version": version_of(api), "serves": True}


def _is_sick(options: Mapping[str, Any], api: Api) -> bool:
    """Return whether this node cannot judge its own restart, because it has no database or is silent."""
    try:
        version_of(api)
    except (OSError, http.client.HTTPException):
        return _phase_of(options, options["node"]) in {Phase.DATABASE_STOPPED, Phase.UNKNOWN}
    return False


def _phase_of(options: Mapping[str, Any], node: str) -> Phase:
    done = run_cli(options, "rabbitmqctl", "--node", node, *_CLI_OPTIONS, "eval", QUERY)
    return Report.parse(done.stdout).phase


def _problems_of_others(options: Mapping[str, Any]) -> list[str]:
    """Return the problems that make a restart unsafe, as reported by the other RabbitMQ nodes."""
    node = options["node"]
    others = [name for name in options["members"] if name != node]

    def query(name: str, *arguments: str, command: str = "rabbitmqctl") -> Any:
        return run_cli(options, command, "--node", name, *_CLI_OPTIONS, *arguments)

    if not others:
        return []
    for name in others:
        if (phase := _phase_of(options, name)) is not Phase.SERVING:
            return [f"{name} does not serve either; its phase is {phase} ({remedy(options, 'repair', name)})"]
    if query(others[0], "check_alarms", command="rabbitmq-diagnostics").returncode:
        return ["a disk or memory alarm is in effect"]
    states = _parse_members(query(others[0], "eval", _RAFT_STATES))
    if not states:
        return [f"{others[0]} did not list the queue members"]
    stuck = [f"{queue} on {name}" for queue, name, state in states if name != node and state in BROKEN]
    if stuck:
        return [f"queues have members that are down: {abbreviate(stuck)}"]
    return lagging_members(options, exclude=node, via=others[0])


def _parse_members(done: subprocess.CompletedProcess[str]) -> list[tuple[str, str, str]] | None:
    """Return the `_MEMBER` items that a query printed, or None if it failed or printed anything else."""
    remainder = _MEMBER.sub("", done.stdout).strip()
    if done.returncode or not re.fullmatch(r"\[[\s,]*]", remainder):
        return None
    return _MEMBER.findall(done.stdout)


def _wait_until_safe(
    options: Mapping[str, Any], problems: Callable[[], Sequence[str]], deadline: float
) -> None:
    left = wait_until(problems, deadline - time.monotonic())
    if left:
        raise BrokerError(
            f"{options['node']} was not restarted, because a restart was still unsafe after"
            f" {options['timeout']} s: {'; '.join(left)}. Fix this and run the command again"
        )


def cluster_problems(options: Mapping[str, Any], view: View) -> list[str]:
    """Return the cluster-wide problems that make restarting any node unsafe, each with its fix."""
    members = frozenset(options["members"])
    away = [(name, "has not joined") for name in sorted(members - view.members)]
    away += [(name, "is not running") for name in sorted((members & view.members) - view.running)]
    reasons = [f"{name} {what} ({remedy(options, 'start', name)})" for name, what in away]
    reasons += [
        f"{name} is partitioned from other nodes (check the network; it rejoins when they can connect)"
        for name in sorted(view.partitioned)
    ]
    return reasons + [
        f"{alarm} alarm, publishers are blocked ({_ALARM_ADVICE[alarm.rpartition(' ')[2]]})"
        for alarm in view.alarms
    ]


def _down_members(options: Mapping[str, Any], api: Api, only: str = "") -> dict[str, list[str]]:
    """Map each node to the queues whose member on it is down, in the virtual host `only` or in all."""
    if len(options["members"]) == 1:
        return {}
    down: dict[str, list[str]] = {}
    for vhost, queues in Queues(api).by_vhost.items():
        if only in {"", vhost}:
            for node, names in members_down(queues, options["members"], api.query, vhost).items():
                down.setdefault(node, []).extend(names)
    # RabbitMQ 3.10's API does not name the stuck member. If this fails, `quorum_problems` still objects.
    if unknown := down.pop(UNKNOWN, None):
        done = run_cli(options, "rabbitmqctl", *_CLI_OPTIONS, "eval", _MEMBER_STATES)
        for queue, node, state in _parse_members(done) or ():
            if queue in unknown and state in BROKEN:
                down.setdefault(node, []).append(queue)
    return down


def _describe_down(options: Mapping[str, Any], down: Mapping[str, list[str]]) -> list[str]:
    return [
        f"queues have members that are down on {node}: {abbreviate(queues)} ({repair_advice(options, node)})"
        for node, queues in down.items()
    ]


def quorum_problems(options: Mapping[str, Any], api: Api) -> list[str]:
    """Return the reasons why restarting this node would put quorum queues at risk."""
    down = _down_members(options, api)
    own = down.pop(options["node"], [])
    if not own:
        return _describe_down(options, down) or critical(api)
    # RabbitMQ also reports queues whose member here is down, although the restart takes nothing from them.
    named = critical_queues(api.query)
    if not named:  # the check has passed, or has failed without a list of queues
        return critical(api)
    at_risk = sorted(set(named).difference(own))
    if at_risk:
        return [f"queues would lose their quorum: {abbreviate(at_risk)}", *_describe_down(options, down)]
    return []


def critical(api: Api) -> list[str]:
    """Return a list with one message if stopping this node would cost a queue its quorum, or else []."""
    reason = api.problem("node-is-quorum-critical")
    return [f"queues would lose their quorum: {reason}"] if reason else []


def lagging_members(options: Mapping[str, Any], exclude: str = "", via: str = "") -> list[str]:
    """Return one message per problem with quorum queue members that are unresponsive or lagging.

    Members on the node `exclude` are ignored. The query goes to the node `via`, by default the local node.
    """
    if len(options["members"]) == 1:
        return []
    at = ("--node", via) if via else ()
    done = run_cli(options, "rabbitmqctl", *at, *_CLI_OPTIONS, "eval", _MEMBERS_BEHIND)
    listed = _parse_members(done)
    if listed is None:
        output = (done.stdout + done.stderr).strip()
        return [f"cannot query the queue members: rabbitmqctl printed {output or 'nothing'}"]
    if unreadable := [queue for queue, node, _ in listed if node == UNKNOWN]:
        return [f"RabbitMQ cannot report the members of these queues: {abbreviate(unreadable)}"]
    members = [member for member in listed if member[1] != exclude]
    if not members:
        return []
    names = [
        f"{queue} on {node} " + ("does not respond" if lag == "down" else f"is {lag} entries behind")
        for queue, node, lag in members
    ]
    advice = f"they normally catch up; if one does not: {repair_advice(options, members[0][1])}"
    return [f"queues have members that are out of sync: {abbreviate(names)} ({advice})"]


def rebuild(options: Mapping[str, Any], api: Api, vhost: str, queues: list[dict[str, Any]]) -> list[str]:
    """Delete and re-add the members of `queues` that stay down on this node. Return the list of changes.

    A queue is skipped if it also has a member down on another node.

    Raises:
        BrokerError: RabbitMQ refused to delete or add a member.
    """
    node = options["node"]
    broken = {queue["name"] for queue in queues if len(queue["members"]) >= _MIN_REDUNDANT_MEMBERS}

    def still_down() -> list[str]:
        down = _down_members(options, api, vhost)
        broken.intersection_update(down.pop(node, ()))
        broken.difference_update(*down.values())
        return sorted(broken)

    names = sorted(broken.intersection(wait_until(still_down, min(_GRACE, options["timeout"]))))
    for name in names:
        unregister = capabilities_of(version_of(api)).keeps_deleted_members
        for step, command in rebuild_steps(vhost, name, node, unregister=unregister).items():
            done = run_cli(options, *command)
            if done.returncode:
                raise BrokerError(
                    f"the member of queue {name} on {node} could not be rebuilt: {step} failed:"
                    f" {(done.stdout + done.stderr).strip()}\nNext: {remedy(options, 'replace', node)}"
                )
    return [f"the member of queue {name} on {node} was rebuilt" for name in names]


def await_synced(options: Mapping[str, Any], api: Api) -> dict[str, Any]:
    """Wait until all members of all quorum queues have caught up. Raise BrokerError on timeout."""

    def problems() -> list[str]:
        own = {
            node: queues for node, queues in _down_members(options, api).items() if node == options["node"]
        }
        return _describe_down(options, own) or lagging_members(options)

    changes = [line for queue in Queues(api).by_vhost.items() for line in rebuild(options, api, *queue)]
    left = wait_until(problems, options["timeout"])
    if left:
        raise BrokerError(
            f"{options['node']} restarted, but after {options['timeout']} s {'; '.join(left)}. The remaining"
            " nodes were not changed. Run the command again when this node has caught up"
        )
    return {"changes": changes}


def check_removable(options: Mapping[str, Any], api: Api) -> dict[str, Any]:
    """Check that the RabbitMQ node named by the `leaving` option can be removed from the cluster.

    Return a dict that says whether the node is a cluster member and which quorum queues have a member on it.
    Raise BrokerError if removing the node would lose a quorum or messages.
    """
    leaving = options["leaving"]
    view, queues = View.of(api), Queues(api)
    member, on_leaving = leaving in view.members, queues.on(leaving)
    by_itself = member and capabilities_of(version_of(api)).forget_shrinks
    result = {"member": member, "queues": on_leaving, "shrink": bool(on_leaving) and not by_itself}
    if not member:
        return result
    staying = (view.members & view.running) - view.partitioned - {leaving}
    if len(view.members) == 1:
        problems = ["it is the only node"]
    elif 2 * len(staying) <= len(view.members):
        problems = [
            f"only {len(staying)} of {len(view.members)} nodes would keep running, which is not a majority"
        ]
    else:
        problems = queues.lost_with(leaving, staying)
    if problems:
        raise BrokerError(f"cannot remove {leaving} from the cluster: {'; '.join(problems)}")
    return result


STATES = {"restartable": await_restartable, "synced": await_synced, "removable": check_removable}
ARGUMENTS: dict[str, Any] = {
    **MEMBER,
    "state": {"type": "str", "choices": list(STATES), "required": True},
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
    module = AnsibleModule(ARGUMENTS, required_if=needs, supports_check_mode=True)
    run(module, STATES[module.params["state"]])


if __name__ == "__main__":
    main()
