"""Tests that a broker node starts only in its own cluster and waits for all members."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.fakes.brokerapi import ALL, H1, H2, H3, H4, Broker

Call = Callable[..., dict[str, Any]]


@pytest.fixture
def run_module(on_h1: Call, tmp_path: Path) -> Call:
    """Return a function that runs the module with a state and further arguments."""

    def run(state: str, **more: Any) -> dict[str, Any]:
        arguments = {"state": state, "directory": str(tmp_path), "cookie": "COOKIE", **more}
        return on_h1("rabbitmq_node", **arguments)

    return run


def write_data(directory: Path, node: str, members: list[str]) -> None:
    """Write the cluster membership files of a RabbitMQ node."""
    place = directory / "data" / node
    place.mkdir(parents=True)
    (directory / "data" / f"{node}-plugins-expand").mkdir()
    names = ",".join(f"'{member}'" for member in members)
    (place / "cluster_nodes.config").write_text(f"{{[{names}],[{names}]}}.\n")


def found(node: str, **more: Any) -> dict[str, Any]:
    """Return the inspection result of a host without data, overridden by `more`."""
    return {
        "node": node,
        "data": False,
        "known": [],
        "strangers": [],
        "cookie_differs": False,
        "listed": [],
        "ready": False,
        **more,
    }


def with_data(node: str, known: list[str], **more: Any) -> dict[str, Any]:
    return found(node, data=True, known=known, **more)


def test_inspect_reads_data_and_queries_node(run_module: Call, tmp_path: Path) -> None:
    write_data(tmp_path, H1, ALL)
    (tmp_path / ".erlang.cookie").write_text("COOKIE")
    result = run_module("inspected")
    assert {name: result[name] for name in found(H1)} == with_data(H1, ALL, listed=ALL, ready=True)
    assert result["changed"] is False


def test_rabbitmq_4_3_data_has_no_member_list(run_module: Call, tmp_path: Path) -> None:
    (tmp_path / "data" / H1 / "rabbitmq_metadata").mkdir(parents=True)
    assert run_module("inspected", url="http://127.0.0.1:9")["data"] is False  # killed before it joined
    (tmp_path / "data" / H1 / "rabbit_serial").write_text("1.")
    result = run_module("inspected", url="http://127.0.0.1:9")
    assert {name: result[name] for name in found(H1)} == with_data(H1, [])
    (tmp_path / "data" / H1).rename(tmp_path / "data" / H2)
    assert run_module("inspected")["strangers"] == [H2]


def test_inspect_reports_stopped_node_without_data(run_module: Call) -> None:
    result = run_module("inspected", url="http://127.0.0.1:9")
    assert {name: result[name] for name in found(H1)} == found(H1)


def test_inspect_detects_foreign_data_and_different_cookie(run_module: Call, tmp_path: Path) -> None:
    write_data(tmp_path, "rabbit-other@h1.other.internal", ["rabbit-other@h1.other.internal"])
    (tmp_path / ".erlang.cookie").write_text("OTHER")
    result = run_module("inspected")
    assert result["data"] is False
    assert result["strangers"] == ["rabbit-other@h1.other.internal"]
    assert result["cookie_differs"] is True


def test_ready_requires_listener_and_complete_cluster(run_module: Call, broker: Broker) -> None:
    broker.failing["port-listener/5672"] = "no listener"
    assert run_module("inspected")["ready"] is False
    broker.failing.clear()
    broker.down.add(H3)
    assert run_module("inspected")["ready"] is False


def test_blank_nodes_start_together(run_module: Call) -> None:
    assert run_module("startable", found=[found(node) for node in ALL])["failed"] is False


@pytest.mark.parametrize("known", [ALL, []], ids=["Mnesia", "Khepri"])
def test_a_stopped_cluster_starts(run_module: Call, known: list[str]) -> None:
    assert run_module("startable", found=[with_data(node, known) for node in ALL])["failed"] is False


def test_one_stopped_node_starts(run_module: Call) -> None:
    others = [with_data(node, [], listed=ALL) for node in (H2, H3)]
    assert run_module("startable", found=[with_data(H1, []), *others])["failed"] is False


def test_allows_new_host_to_join(run_module: Call) -> None:
    hosts = [found(H1), with_data(H2, [H2, H3], listed=[H2, H3]), with_data(H3, [H2, H3])]
    assert run_module("startable", found=hosts)["failed"] is False


def test_refuses_to_start_member_that_lost_its_data(run_module: Call) -> None:
    for others in (
        [with_data(H2, ALL, listed=ALL), with_data(H3, ALL)],
        [with_data(H2, ALL), with_data(H3, ALL)],
    ):
        message = run_module("startable", found=[found(H1), *others])["msg"]
        assert f"{H1} is a cluster member, but its host has no data" in message
        assert "replace h1" in message


def test_prefers_running_nodes_member_list_to_data_on_disk(run_module: Call) -> None:
    hosts = [found(H1), with_data(H2, [H2, H3], listed=[H2, H3]), with_data(H3, ALL)]
    assert run_module("startable", found=hosts)["failed"] is False


def test_refuses_node_that_formed_its_own_cluster(run_module: Call) -> None:
    message = run_module("startable", found=[with_data(H1, [H1]), with_data(H2, [H2, H3], listed=[H2, H3])])[
        "msg"
    ]
    assert f"{H1} has data but is not a member" in message
    assert "replace h1" in message


def test_the_first_node_of_a_growing_cluster_starts(run_module: Call) -> None:
    assert run_module("startable", found=[with_data(H1, [H1]), found(H2), found(H3)])["failed"] is False


def test_reports_members_missing_from_inventory(run_module: Call) -> None:
    message = run_module("startable", found=[with_data(H1, [*ALL, H4])])["msg"]
    assert H4 in message
    assert "remove h4" in message


def test_data_of_another_cluster_is_refused(run_module: Call) -> None:
    assert (
        "contains the data of other nodes: rabbit-x@y"
        in run_module("startable", found=[found(H1, strangers=["rabbit-x@y"])])["msg"]
    )
    other = run_module("startable", found=[with_data(H1, ALL, cookie_differs=True)])
    assert "a different Erlang cookie" in other["msg"]


def test_allows_cookie_change_on_single_node(run_module: Call) -> None:
    lone = with_data(H1, [H1], cookie_differs=True)
    assert run_module("startable", members=[H1], found=[lone])["failed"] is False


def test_reports_missing_executable(run_module: Call) -> None:
    message = run_module("startable", found=[found(H1)], program="/nowhere/rabbitmq-server")["msg"]
    assert "/nowhere/rabbitmq-server does not exist" in message


def test_joined_succeeds_for_complete_cluster(run_module: Call) -> None:
    result = run_module("joined")
    assert (result["failed"], result["version"]) == (False, "4.0.5")


def test_reports_nodes_that_have_not_joined(run_module: Call, broker: Broker) -> None:
    broker.members = [H1]
    message = run_module("joined")["msg"]
    assert f"{H2} has not joined; {H3} has not joined" in message
    assert "name resolution" in message


def test_reports_stopped_and_partitioned_members(run_module: Call, broker: Broker) -> None:
    broker.down.add(H2)
    broker.partitions = [H3]
    assert f"{H2} is not running; {H3} is partitioned from other nodes" in run_module("joined")["msg"]


def test_fails_at_once_on_member_missing_from_inventory(run_module: Call, broker: Broker) -> None:
    broker.members.append(H4)
    assert "remove h4" in run_module("joined", timeout=600)["msg"]


def test_shows_log_of_node_that_fails_to_start(run_module: Call, tmp_path: Path) -> None:
    (tmp_path / "rabbitmq.log").write_text(
        "a broker log line\n=PROGRESS REPORT====\n    supervisor: tls_dyn_connection_sup\n"
    )
    message = run_module("joined", url="http://127.0.0.1:9", log_file=str(tmp_path / "rabbitmq.log"))["msg"]
    assert f"{H1}: the broker is not up after 1 s" in message
    assert "name resolution" in message
    assert "a broker log line" in message
    assert "supervisor" not in message


def test_describe_returns_versions_and_disabled_flags(run_module: Call, broker: Broker) -> None:
    broker.flags["stream_filtering"] = ("disabled", "stable")
    result = run_module("described")
    assert (result["version"], result["erlang"]) == ("4.0.5", "27.3.4.1")
    assert result["flags"] == ["stream_filtering"]


@pytest.mark.parametrize(
    ("name", "host"),
    [
        ("h1.demo.internal", "h1"),
        ("mq.example.com.demo.internal", "mq.example.com"),
        ("192.0.2.1.demo.internal", "192.0.2.1"),
        ("localhost", "localhost"),
    ],
)
def test_advice_names_the_inventory_host(name: str, host: str) -> None:
    member = importlib.import_module("ansible.module_utils.clusterkit_rabbitmq_member")
    assert member.host_of(f"rabbit-demo@{name}") == host
