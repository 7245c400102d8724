"""Tests for the service that recovers a broker node from network partitions."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from tests.support.harness import eventually
from tests.support.servers.sharedbroker import SharedBroker

FILE = Path(__file__).parents[3] / "ansible" / "roles" / "rabbitmq" / "files" / "heal.py"


@pytest.fixture(scope="module")
def heal() -> Iterator[ModuleType]:
    """Import heal.py as a module, with access to the modules in its directory."""
    spec = importlib.util.spec_from_file_location("heal", FILE)
    assert spec
    assert spec.loader
    module = importlib.util.module_from_spec(spec)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(FILE.parent)
        spec.loader.exec_module(module)
        yield module


def nodes(running: str, others: str) -> list[dict[str, Any]]:
    return [{"name": name, "running": name in running} for name in running + others]


@pytest.mark.parametrize(
    ("own", "running", "others", "expected"),
    [
        ("c", "c", "ab", "ab"),  # isolated from the other two
        ("a", "ab", "c", ""),  # in the majority
        ("a", "abc", "", ""),
        ("b", "b", "a", "a"),  # in a tie, the half without the first name rejoins
        ("a", "a", "b", ""),
        ("c", "cd", "ab", "ab"),
        ("e", "de", "abc", "abc"),
        ("c", "ab", "c", ""),  # the node is stopping
    ],
)
def test_only_smaller_side_rejoins(
    heal: ModuleType, own: str, running: str, others: str, expected: str
) -> None:
    assert heal.nodes_to_rejoin(own, nodes(running, others)) == set(expected)


def test_unresponsive_node_is_not_restarted(heal: ModuleType) -> None:
    environment = {"URL": "http://127.0.0.1:1", "USER": "monitor", "PASSWORD": "x", "CA": ""}
    assert heal.query_api(environment, "nodes") is None
    assert heal.nodes_to_rejoin("a", []) == set()


@pytest.mark.parametrize(
    ("version", "other", "expected"),
    [
        ("4.0.5", "mnesia", False),
        ("4.2.5", "mnesia", False),
        ("4.2.5", "ra", True),
        ("4.3.6", "mnesia", True),
    ],
)
def test_detects_khepri(heal: ModuleType, version: str, other: str, expected: bool) -> None:
    applications = [{"name": other, "version": "9.0.0"}, {"name": "rabbit", "version": version}]
    assert heal.in_khepri({"applications": applications}) is expected


def test_reinstalls_majority_check_after_restart_despite_clock_change(
    heal: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    polls, installed_at = 0, list[int]()

    def sleep(seconds: float) -> None:
        nonlocal polls
        polls += 1
        if polls > 4:
            raise KeyboardInterrupt

    def query_api(*_: Any) -> dict[str, Any]:
        started = 0 if polls < 3 else 25  # s
        applications = [{"name": "rabbit", "version": "4.3.6"}]
        return {"uptime": 1_000 * (10 * polls - started), "applications": applications}

    def evaluate(*_: Any) -> str:
        installed_at.append(polls)
        return "<0.1.0>"

    # The clock goes back by an hour at the third poll.
    clock = {"monotonic": lambda: 10.0 * polls, "time": lambda: 1e9 + 10 * polls - 3_600 * (polls > 2)}
    monkeypatch.setattr(heal, "time", SimpleNamespace(sleep=sleep, **clock))
    monkeypatch.setattr(heal, "query_api", query_api)
    monkeypatch.setattr(heal, "evaluate", evaluate)
    with pytest.raises(KeyboardInterrupt):
        heal.watch({"COMMAND": "rabbitmqctl", "NODE": "rabbit@a"})
    assert installed_at == [1, 3]


def test_detection_of_khepri_agrees_with_a_real_broker(heal: ModuleType) -> None:
    api = SharedBroker().api
    flags = {flag["name"]: flag["state"] for flag in api.request("GET", "feature-flags")}
    eventually(lambda: "applications" in api.request("GET", "nodes")[0], what="the node has statistics")
    assert heal.in_khepri(api.request("GET", "nodes")[0]) is (flags.get("khepri_db") == "enabled")
