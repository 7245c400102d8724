"""Tests for growing quorum queues and rebalancing their leaders."""

from __future__ import annotations

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.fakes.brokerapi import ALL, H1, H2, H3, Broker, quorum, write_grow

Call = Callable[..., dict[str, Any]]


@pytest.fixture
def settle(on_h1: Call, tmp_path: Path) -> Call:
    """Return a function that runs the module."""
    return functools.partial(on_h1, "rabbitmq_queues", commands=str(tmp_path))


def test_changes_nothing_in_balanced_cluster(settle: Call, broker: Broker) -> None:
    result = settle()
    assert (result["changed"], result["changes"], broker.requests) == (False, [], [])


def test_enables_stable_feature_flags_only(settle: Call, broker: Broker) -> None:
    broker.flags |= {"quorum_v2": ("disabled", "stable"), "trial": ("disabled", "experimental")}
    assert settle()["changes"] == ["feature flag quorum_v2 enabled"]
    assert broker.requests == ["PUT /api/feature-flags/quorum_v2/enable"]


def test_adds_queue_members_on_new_node(settle: Call, broker: Broker, tmp_path: Path) -> None:
    broker.queues[0] |= {"members": [H1, H2], "online": [H1, H2]}
    grown = write_grow(tmp_path, broker)
    message = settle()["msg"]  # the fake command adds no member, which the module detects
    assert grown.read_text() == f"grow {H3} all\n"
    assert f"some on {H3}" in message


def test_adds_a_missing_member_that_the_first_listing_still_showed(
    settle: Call, broker: Broker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    grown = write_grow(tmp_path, broker)
    answer = broker.answer

    def with_stale_members(path: str) -> Any:
        members = [H1, H2]  # the member on h2 is already gone too
        if grown.exists():
            members = [H1, *(node for node in ALL if node in grown.read_text())]
        broker.queues[0] = quorum("q0", members)
        return answer(path)

    monkeypatch.setattr(broker, "answer", with_stale_members)
    result = settle(timeout=20)
    assert result.get("changes") == [f"quorum queues have a member on {node}" for node in (H2, H3)], result


def test_retries_temporarily_rejected_grow(settle: Call, broker: Broker, tmp_path: Path) -> None:
    broker.queues[0] |= {"members": [H1, H2], "online": [H1, H2]}
    grown = write_grow(tmp_path, broker, refuses="non_stable_members", times=1)
    settle()
    assert len(grown.read_text().splitlines()) == 2
    write_grow(tmp_path, broker, refuses="non_stable_members")
    assert f"cannot add quorum queue members on {H3}:\n/ q0 2 error: non_stable_members" in settle()["msg"]
    write_grow(tmp_path, broker, refuses="{already_started,<0.1.0>}")
    assert f"some on {H3}" in settle()["msg"], "it is waited for"


def test_reports_output_of_failed_grow_command(settle: Call, broker: Broker, tmp_path: Path) -> None:
    broker.queues[0] |= {"members": [H1, H2], "online": [H1, H2]}
    write_grow(tmp_path, broker, code=69)
    message = settle()["msg"]
    assert f"cannot add quorum queue members on {H3}:\nno" in message


def test_reports_unresponsive_member(settle: Call, broker: Broker) -> None:
    broker.queues[1]["online"] = [H1, H2]
    message = settle()["msg"]
    assert f"q1 on {H3}" in message
    assert "replace h3" in message


def test_does_not_advise_replacing_the_only_broker(settle: Call, broker: Broker) -> None:
    broker.queues = [{**quorum("q0", [H1]), "online": []}]
    assert "if that does not help: recreate the queue" in settle(members=[H1])["msg"]


def test_rebalances_leaders_when_one_node_has_most(settle: Call, broker: Broker) -> None:
    broker.queues = [quorum(f"q{number}", ALL, H1) for number in range(9)]
    assert settle()["changes"] == ["leaders of quorum queues are spread over the nodes"]
    assert broker.requests == ["POST /api/rebalance/queues"]
    assert settle()["changed"] is False


def test_check_mode_reports_without_changing(settle: Call, broker: Broker) -> None:
    broker.flags["quorum_v2"] = ("disabled", "stable")
    broker.queues = [quorum(f"q{number}", [H1, H2], H1) for number in range(9)]
    assert settle(check_mode=True)["changes"] == [
        "feature flag quorum_v2 enabled",
        f"quorum queues have a member on {H3}",
        "leaders of quorum queues are spread over the nodes",
    ]
    assert broker.requests == []


def test_reports_command_that_times_out(
    settle: Call, broker: Broker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    broker.queues[0] |= {"members": [H1, H2], "online": [H1, H2]}
    command = tmp_path / "rabbitmq-queues"
    command.write_text("#!/bin/sh\nexec sleep 10\n")
    command.chmod(0o755)
    monkeypatch.setattr("ansible.module_utils.clusterkit_rabbitmq_queues._TIMEOUT", 0.1)
    assert f"{H1}: {command} did not finish within" in settle()["msg"]
