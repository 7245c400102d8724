"""Tests that a broker node is restarted or removed only when that is safe."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters.livecluster import LiveCluster
from tests.support.fakes import brokerphases
from tests.support.fakes.brokerapi import ALL, H1, H2, H3, H4, Broker, quorum, write_grow

Call = Callable[..., dict[str, Any]]
SERVING, STOPPED = brokerphases.output("h1", "serving"), brokerphases.output("h1", "database stopped")


@pytest.fixture
def run_gate(on_h1: Call, tmp_path: Path) -> Call:
    """Return a function that runs the module with a state and further arguments."""

    def run(state: str, **more: Any) -> dict[str, Any]:
        return on_h1("rabbitmq_gate", state=state, commands=str(tmp_path), **more)

    return run


def write_eval(directory: Path, *answers: str) -> Path:
    """Write a fake rabbitmqctl that records its calls and prints `answers` in turn, repeating the last."""
    command = directory / "rabbitmqctl"
    for number, answer in enumerate(answers):
        (directory / f"answer{number}").write_text(answer)
    command.write_text(
        f"""#!/bin/sh
cd {directory}
number=$(cat evals 2>/dev/null | wc -l)
[ "$number" -lt {len(answers)} ] || number={len(answers) - 1}
echo "$4" >>evals
cat "answer$number"
"""
    )
    command.chmod(0o755)
    return directory / "evals"


def test_allows_restart_in_healthy_cluster(run_gate: Call, tmp_path: Path) -> None:
    write_eval(tmp_path, "[]")
    result = run_gate("restartable")
    assert (result["failed"], result["version"], result["changed"]) == (False, "4.0.5", False)


def test_single_node_restart_skips_member_queries(run_gate: Call, broker: Broker) -> None:
    broker.members = [H1]
    broker.queues = [quorum("q0", [H1])]
    assert run_gate("restartable", members=[H1])["failed"] is False


def test_restart_waits_for_lagging_queue_members(run_gate: Call, tmp_path: Path) -> None:
    evals = write_eval(tmp_path, f"[{{<<\"cpu\">>,'{H2}',40000}}]", "[]")
    assert run_gate("restartable", timeout=120)["failed"] is False
    assert evals.read_text().count("eval") == 2


def test_reports_unresponsive_or_lagging_members_with_advice(run_gate: Call, tmp_path: Path) -> None:
    write_eval(tmp_path, f"[{{<<\"cpu\">>,'{H3}',down}},\n {{<<\"io\">>, '{H2}', 2000}}]")
    message = run_gate("restartable")["msg"]
    assert f"cpu on {H3} does not respond, io on {H2} is 2000 entries behind" in message
    assert "replace h3" in message
    assert f"{H1} restarted, but after 1 s queues" in run_gate("synced")["msg"]


@pytest.mark.parametrize(
    "output",
    ["", "{badrpc,timeout}", f"[{{<<1,2>>,'{H2}',down}}]", f"[{{<<\"cpu\">>,'{H1}',down}},{{...}}|...]"],
    ids=["nothing", "an error", "an unprintable name", "a shortened list"],
)
def test_output_that_cannot_be_parsed_is_not_safe(run_gate: Call, tmp_path: Path, output: str) -> None:
    write_eval(tmp_path, output)
    for state in ("restartable", "synced"):
        assert f"rabbitmqctl printed {output or 'nothing'}" in run_gate(state, timeout=0)["msg"]


def test_a_queue_whose_status_is_an_error_is_not_safe(
    run_gate: Call, live: LiveCluster, tmp_path: Path
) -> None:
    """A real broker runs the query. The second time, it asks for each queue in a missing virtual host."""
    command = tmp_path / "rabbitmqctl"
    command.touch(0o755)
    # Other tests create and delete queues on this broker.
    own = f's/list_by_type(rabbit_quorum_queue)/&, amqqueue:get_vhost(Queue) =:= <<"{live.name}">>/'

    def run_with(edits: str) -> dict[str, Any]:
        query = f"$(echo \"$5\" | sed '{edits}')"
        command.write_text(f'#!/bin/sh\nexec {live.home}/bin/rabbitmqctl $1 $2 $3 $4 "{query}"\n')
        return run_gate("restartable", timeout=0)

    result = run_with(own)
    assert not result["failed"], result
    result = run_with(f'{own}; s/status(VHost/status(<<"missing">>/')
    assert "RabbitMQ cannot report the members of these queues" in result["msg"]


def test_a_failed_quorum_check_is_not_safe_although_own_members_are_down(
    run_gate: Call, broker: Broker, tmp_path: Path
) -> None:
    write_eval(tmp_path, "[]")
    broker.queues[1]["online"] = [H2, H3]
    assert not run_gate("restartable")["failed"]
    broker.failing["node-is-quorum-critical"] = "timeout"
    assert "503 timeout" in run_gate("restartable", timeout=0)["msg"]


def test_adds_missing_queue_members_before_restart(run_gate: Call, broker: Broker, tmp_path: Path) -> None:
    write_eval(tmp_path, "[]")
    write_grow(tmp_path, broker, 1)
    broker.queues = [quorum("q0", [H1, H2])]
    assert "cannot add quorum queue members" in run_gate("restartable")["msg"]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (lambda broker: broker.down.add(H2), f"{H2} is not running (start it)"),
        (lambda broker: broker.partitions.append(H2), f"{H2} is partitioned from other nodes"),
        (lambda broker: broker.alarmed.add(H3), f"{H3}: disk alarm, publishers are blocked"),
        (
            lambda broker: broker.failing.update({"node-is-quorum-critical": "minimum quorum"}),
            "queues would lose their quorum: 503 minimum quorum",
        ),
    ],
    ids=["another is down", "a partition", "an alarm", "quorum"],
)
def test_refuses_restart_that_the_cluster_cannot_tolerate(
    run_gate: Call, broker: Broker, change: Callable[[Broker], object], expected: str
) -> None:
    change(broker)
    assert expected in run_gate("restartable")["msg"]


@pytest.mark.parametrize(
    ("answers", "refusal"),
    [
        ((STOPPED, SERVING, SERVING, "", f"[{{<<\"cpu\">>,'{H1}',noproc}}]", "[]"), ""),
        (("", SERVING, SERVING, "", f"[{{<<\"cpu\">>,'{H1}',noproc}}]", "[]"), ""),
        ((STOPPED,), f"{H2} does not serve either; its phase is database stopped (repair)"),
        ((STOPPED, SERVING, SERVING, "", f"[{{<<\"cpu\">>,'{H3}',await_condition}}]"), f"down: cpu on {H3}"),
        ((SERVING,), "401"),
    ],
    ids=["no database", "no answer", "another has no database", "another is stuck", "a wrong password"],
)
def test_asks_the_other_nodes_about_the_restart_of_a_sick_node(
    run_gate: Call, broker: Broker, tmp_path: Path, answers: tuple[str, ...], refusal: str
) -> None:
    broker.refuses_logins = True
    write_eval(tmp_path, *answers)
    (tmp_path / "rabbitmq-diagnostics").symlink_to("rabbitmqctl")
    result = run_gate("restartable", timeout=0)
    assert (result["failed"], result.get("serves", False)) == (bool(refusal), False)
    assert refusal in result.get("msg", "")


def damage(broker: Broker, queue: int, node: str, *, stuck: bool) -> None:
    """Make a member fail in one of the two ways seen after a full disk."""
    broker.critical.append(f"q{queue}")
    if stuck:
        broker.stuck[f"q{queue}"] = node
    else:
        broker.queues[queue]["online"] = [other for other in ALL if other != node]


@pytest.mark.parametrize("stuck", [False, True], ids=["gone", "stuck"])
def test_a_member_that_is_down_elsewhere_blocks_the_restart(
    run_gate: Call, broker: Broker, stuck: bool
) -> None:
    damage(broker, 1, H2, stuck=stuck)
    assert f"members that are down on {H2}: q1 (restart the node on h2;" in run_gate("restartable")["msg"]


@pytest.mark.parametrize("stuck", [False, True], ids=["gone", "stuck"])
def test_allows_restart_with_own_members_down_unless_a_queue_would_lose_quorum(
    run_gate: Call, broker: Broker, tmp_path: Path, stuck: bool
) -> None:
    write_eval(tmp_path, f"[{{<<\"q1\">>,'{H1}',down}}]")
    damage(broker, 1, H1, stuck=stuck)
    assert run_gate("restartable")["failed"] is False
    damage(broker, 2, H3, stuck=stuck)
    assert "queues would lose their quorum: q2;" in run_gate("restartable")["msg"]


@pytest.mark.parametrize(
    ("member", "refusal"),
    [
        (f"'{H1}',await_condition", ""),
        (f"'{H2}',await_condition", f"members that are down on {H2}: q1"),
        (f"'{H1}',pre_vote", "queues would lose their quorum"),
    ],
)
def test_a_stuck_member_is_located_without_the_raft_status_api(
    run_gate: Call, broker: Broker, tmp_path: Path, member: str, refusal: str
) -> None:
    broker.critical.append("q1")
    states = f'[{{<<"q1">>,{member}}},\n {{<<"q1">>,\'{H3}\',leader}}]'
    write_eval(tmp_path, states, states if refusal else "[]")
    result = run_gate("restartable")
    assert result["failed"] is bool(refusal)
    assert refusal in result.get("msg", "")


@pytest.mark.parametrize(("version", "unregistered"), [("3.10.8", True), ("4.0.5", False)])
def test_a_rebuilt_member_is_unregistered_first_on_rabbitmq_3(
    run_gate: Call, broker: Broker, tmp_path: Path, version: str, unregistered: bool
) -> None:
    broker.version = version
    commands = write_grow(tmp_path, broker)
    (tmp_path / "rabbitmqctl").symlink_to("rabbitmq-queues")
    damage(broker, 1, H1, stuck=False)
    run_gate("synced")
    between = commands.read_text().partition("delete_member")[2].partition("add_member")[0]
    assert ("dets:delete" in between) is unregistered


def test_a_member_that_stays_down_is_rebuilt_only_if_the_other_members_work(
    run_gate: Call, broker: Broker, tmp_path: Path
) -> None:
    commands = write_grow(tmp_path, broker)
    damage(broker, 1, H1, stuck=False)
    broker.queues[2]["online"] = [H2]
    assert f"members that are down on {H1}: q1, q2" in run_gate("synced")["msg"]
    assert commands.read_text().splitlines() == [
        f"delete_member -p demo q1 {H1}",
        f"add_member -p demo q1 {H1}",
    ]


def test_allows_removing_one_of_three_nodes_even_if_dead(run_gate: Call, broker: Broker) -> None:
    expected = {"member": True, "queues": ["q0", "q1", "q2"]}
    assert run_gate("removable", leaving=H3).items() >= expected.items()
    broker.down.add(H3)
    assert run_gate("removable", leaving=H3).items() >= expected.items()


def test_requests_shrink_on_versions_where_forget_does_not_shrink(run_gate: Call, broker: Broker) -> None:
    assert run_gate("removable", leaving=H3)["shrink"] is True
    broker.version = "4.3.6"
    assert run_gate("removable", leaving=H3)["shrink"] is False
    broker.members.remove(H3)  # an interrupted run removed it from the cluster but not from the queues
    assert run_gate("removable", leaving=H3)["shrink"] is True


def test_allows_removing_non_member(run_gate: Call) -> None:
    result = run_gate("removable", leaving=H4)
    assert (result["member"], result["queues"]) == (False, [])


def test_refuses_to_remove_last_node(run_gate: Call, broker: Broker) -> None:
    broker.members = [H1]
    assert "it is the only node" in run_gate("removable", leaving=H1)["msg"]


def test_refuses_removal_without_majority(run_gate: Call, broker: Broker) -> None:
    broker.down.add(H2)
    assert (
        "1 of 3 nodes would keep running, which is not a majority" in run_gate("removable", leaving=H3)["msg"]
    )


def test_refuses_removal_that_loses_quorum(run_gate: Call, broker: Broker) -> None:
    broker.queues = [quorum(f"q{number}", [H1, H3]) for number in range(5)]
    assert "queues would lose their quorum: q0, q1, q2 and 2 more" in run_gate("removable", leaving=H3)["msg"]
    broker.queues = [quorum("q", ALL, online=[H1, H3])]
    assert "queues would lose their quorum: q" in run_gate("removable", leaving=H3)["msg"]


def test_refuses_removal_that_loses_messages(run_gate: Call, broker: Broker) -> None:
    lone = {"name": "old", "type": "classic", "durable": True, "node": H3, "messages": 7}
    broker.queues = [lone, {**lone, "name": "replies", "durable": False}]
    message = run_gate("removable", leaving=H3)["msg"]
    assert "the classic queue old has 7 messages only on that node" in message
    assert "replies" not in message
