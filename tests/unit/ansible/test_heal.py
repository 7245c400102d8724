"""Tests for the service that reports a broker node's phase, and repairs the node."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any
from unittest import mock

import amqp
import pytest

from clusterkit.runtime.monitor.broker_phase import FORCE_LOAD, LAST_PEERS, QUERY, RESTART, Phase, Report
from tests.support.fakes.brokerphases import node, output, waiting
from tests.support.harness import WAIT_TIMEOUT, eventually
from tests.support.servers import sharedbroker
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


class Host:
    """Runs a healer on h1 against nodes that give the `answers`, on a clock that each check moves by 10 s."""

    def __init__(self, heal: ModuleType, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now, self.wall_clock = 0.0, 1e9
        self.answers: dict[str, str] = {}
        self.api: dict[str, Any] = {}
        self.actions: list[tuple[float, str]] = []
        self.forwarding_watchers: list[float] = []
        self.environment = {"COMMAND": "ctl", "NODE": node("h1"), "REPLICATED": "yes"}
        self.environment["RUNTIME_DIRECTORY"] = str(directory)
        self.disk = SimpleNamespace(free=10**10)
        monkeypatch.chdir(directory)
        monkeypatch.setattr(heal, "shutil", SimpleNamespace(disk_usage=lambda _: self.disk))
        monkeypatch.setattr(
            heal, "time", SimpleNamespace(monotonic=lambda: self.now, time=lambda: self.wall_clock)
        )
        monkeypatch.setattr(heal, "query_api", lambda _, path: self.api.get(path[: len("nodes?")]))
        monkeypatch.setattr(heal, "evaluate", self._evaluate)
        monkeypatch.setattr(heal, "run", lambda _, step, *rest: self.actions.append((self.now, step)) or "")
        self._names = {RESTART: "restart", FORCE_LOAD: "force", heal._REFUSE_CLIENTS: "refuse"}
        self._healer = heal.Healer(self.environment)

    def _evaluate(self, _: str, name: str, expression: str) -> str:
        if expression == QUERY:
            return self.answers.get(name.partition("@")[2][:2], "")
        if "clusterkit_forwarding" in expression:
            self.forwarding_watchers.append(self.now)
        else:
            self.actions.append((self.now, self._names.get(expression, "other")))
        return "ok"

    def serve(self, running: str, version: str = "4.0.5", started: float = 0) -> None:
        """Let the API answer, and list the hosts ``running`` as such."""
        applications = [{"name": "rabbit", "version": version}, {"name": "mnesia", "version": "4.23"}]
        self.api["nodes/"] = {"uptime": 1_000 * (self.now + 10 - started), "applications": applications}
        self.api["nodes?"] = [{"name": node(name), "running": name in running} for name in ("h1", "h2", "h3")]

    def run(self, seconds: int) -> list[tuple[float, str]]:
        """Check for ``seconds``, and return all actions so far."""
        for _ in range(seconds // 10):
            self.now += 10
            self._healer.check()
        return self.actions


@pytest.fixture
def host(heal: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(heal, tmp_path, monkeypatch)


def test_reinstalls_majority_check_after_restart_despite_clock_change(host: Host) -> None:
    for started in (0, 0, 25, 25):
        host.serve("h1 h2 h3", "4.3.6", started)
        host.wall_clock -= 3_600
        host.run(10)
    assert host.actions == [(10, "other"), (30, "other")]


@pytest.mark.parametrize("version", ["4.0.5", "4.3.6"])
def test_watches_the_forwarding_once_for_each_start_of_the_node(host: Host, version: str) -> None:
    host.run(10)
    for started in (0, 0, 35, 35):
        host.serve("h1 h2 h3", version, started)
        host.run(10)
    assert host.forwarding_watchers == [20, 40]


def test_publishes_the_phase_with_its_time(host: Host, tmp_path: Path) -> None:
    host.run(10)
    assert (tmp_path / "phase").read_text() == "phase=1000000000 unknown\n"
    host.answers["h1"] = output("h1", "booting")
    host.run(10)
    assert (tmp_path / "phase").read_text() == "phase=1000000000 booting\n"


def test_a_refused_login_causes_no_action(host: Host) -> None:
    host.answers["h1"] = output("h1", "serving")
    assert host.run(600) == []


def test_restarts_a_node_without_a_database_once_the_disk_has_room_and_backs_off(host: Host) -> None:
    host.answers["h1"] = output("h1", "database stopped", full=True)
    assert host.run(20) == [(10, "refuse"), (20, "refuse")]
    host.answers["h1"] = output("h1", "database stopped")
    assert host.run(1_000)[2:] == [(30, "restart"), (150, "restart"), (390, "restart"), (870, "restart")]


@pytest.mark.parametrize(
    ("free", "online", "actions"),
    [
        (0, "h2 h3", [(40, "restart"), (70, "delete_member"), (70, "add_member")]),
        (0, "h1 h2 h3", []),
        (0, "h3", []),
        (10**10, "h2 h3", []),
    ],
    ids=["stopped here", "none stopped", "stopped on two nodes", "no full disk"],
)
def test_restarts_and_then_rebuilds_queue_members_that_a_full_disk_has_stopped(
    host: Host, free: int, online: str, actions: list[tuple[float, str]]
) -> None:
    host.disk.free = free
    host.run(10)
    host.disk.free = 10**10
    host.serve("h1 h2 h3")
    members = [*map(node, ("h1", "h2", "h3"))]
    host.api["queues"] = [
        {"name": "cpu", "vhost": "lab", "members": members, "online": [*map(node, online.split())]}
    ]
    assert host.run(80) == actions


@pytest.mark.parametrize(
    ("marks", "running", "is_single_and_was_full", "restarts"),
    [
        ("x" * 15, "h1 h2 h3", False, [30, 150]),
        ("x-x-x-", "h1 h2 h3", False, []),
        ("xxxx", "h1 h2", False, []),
        ("xxxx", "h1 h2 h3", True, []),
    ],
    ids=["backs off", "not in two checks", "a peer is down", "the only copy may be damaged"],
)
def test_restarts_a_node_whose_forwarding_supervisor_is_missing(
    host: Host, marks: str, running: str, is_single_and_was_full: bool, restarts: list[float]
) -> None:
    if is_single_and_was_full:
        host.environment["REPLICATED"], host.disk.free = "", 0
    host.run(10)
    host.serve(running)
    for mark in marks:
        if mark == "x":
            Path("no-forwarding").touch()
        host.run(10)
    assert [time for time, action in host.actions if action == "restart"] == restarts


def test_leaves_a_single_broker_without_a_database_to_the_operator(host: Host) -> None:
    host.environment["REPLICATED"] = ""
    host.answers["h1"] = output("h1", "database stopped")
    assert host.run(600) == []


def test_forces_the_load_after_a_majority_has_waited_without_interruption(host: Host) -> None:
    host.answers = {name: waiting(name, "h1 h2") for name in ("h1", "h2")}
    assert host.run(100) == []
    host.answers["h2"] = ""
    host.run(10)
    host.answers["h2"] = waiting("h2", "h1 h2")
    assert host.run(130) == [(240, "force")]


@pytest.mark.parametrize(
    "answers",
    [
        {"h1": waiting("h1", "h1")},
        {"h1": waiting("h1", "h1 h2"), "h2": output("h2", "booting", connected="h1 h2")},
        {"h1": waiting("h1", "h1 h2"), "h2": waiting("h2", "h1 h2", peers="h2 h3")},
        {"h1": waiting("h1", "h1 h2"), "h2": waiting("h2", "h1 h2", peers="")},
        {"h1": waiting("h1", "h1 h2", peers="h1 h3"), "h2": waiting("h2", "h1 h2", peers="h2 h3")},
    ],
    ids=["alone", "the peer is slow", "the peer ran longer", "no record", "each outlived the other"],
)
def test_forces_no_load_without_proof(host: Host, answers: dict[str, str]) -> None:
    host.answers = answers
    assert host.run(600) == []


def test_records_only_a_majority_that_runs(host: Host, tmp_path: Path) -> None:
    def record() -> list[str]:
        host.run(10)
        return (tmp_path / LAST_PEERS).read_text().split()[1:]

    host.serve("h1 h3")
    assert record() == [node("h1"), node("h3")]
    host.serve("h1")
    host.answers["h1"] = output("h1", "serving", connected="h1", peers="h1 h3")
    assert record() == [node("h1"), node("h3")]
    host.api.clear()  # h2 has connected, and may not have the tables yet
    host.answers["h1"] = output("h1", "serving", peers="h1 h3")
    assert record() == [node("h1"), node("h3")]


def test_restarts_a_node_that_stays_partitioned_from_reachable_nodes(
    host: Host, heal: ModuleType, monkeypatch: pytest.MonkeyPatch
) -> None:
    host.serve("h1")
    assert "restart" not in dict(host.run(60)).values()
    evaluate, reachable = heal.evaluate, f"{node('h2')}\n{node('h3')}\n"
    monkeypatch.setattr(
        heal, "evaluate", lambda *args: reachable if args[2] == heal._REACHABLE else evaluate(*args)
    )
    assert host.run(10)[-1] == (70, "restart")


def evaluate_on(broker: SharedBroker, heal: ModuleType, expression: str) -> str:
    name = broker.api.request("GET", "overview")["node"]
    return heal.evaluate(f"{broker.model.home}/bin/rabbitmqctl", name, expression)


@pytest.mark.component
def test_a_real_broker_reports_that_it_serves_and_lists_only_the_clients_listener(heal: ModuleType) -> None:
    broker = SharedBroker()
    name = broker.api.request("GET", "overview")["node"]
    ports = 'io:format("ports=~w~n", [lists:map(fun ranch:get_port/1, Listeners())]),'
    printed = evaluate_on(broker, heal, heal._CLIENTS + ports + QUERY)
    assert f"ports=[{broker.model.ports.amqp}]" in printed.splitlines()
    report = Report.parse(printed)
    assert (report.node, report.members, report.connected) == (name, {name}, {name})
    assert report.phase in {Phase.SERVING, Phase.UNKNOWN}  # a query has 3 s, which a busy machine can miss


@pytest.mark.component
def test_flushes_the_files_that_a_real_broker_needs_to_boot(heal: ModuleType) -> None:
    with contextlib.chdir(SharedBroker().model.home / "rabbitmq"), mock.patch("os.fsync") as fsync:
        flushed = []
        fsync.side_effect = lambda handle: flushed.append(Path(f"/proc/self/fd/{handle}").readlink().name)
        heal.flush_boot_files()
    assert {"feature_flags", "rabbit_serial"} <= {name.rpartition("-")[2] for name in flushed}


@pytest.mark.component
def test_detection_of_khepri_agrees_with_a_real_broker(heal: ModuleType) -> None:
    api = SharedBroker().api
    flags = {flag["name"]: flag["state"] for flag in api.request("GET", "feature-flags")}
    eventually(lambda: "applications" in api.request("GET", "nodes")[0], what="the node has statistics")
    assert heal.in_khepri(api.request("GET", "nodes")[0]) is (flags.get("khepri_db") == "enabled")


@pytest.mark.long
def test_the_repairs_work_on_a_real_broker(heal: ModuleType, tmp_path: Path) -> None:
    def accepts_clients() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", broker.model.ports.amqp)) == 0

    with sharedbroker.private(tmp_path) as broker:
        for watcher in (heal._SERVE_WITH_A_MAJORITY, heal._RESUME_FORWARDING):
            assert evaluate_on(broker, heal, watcher.replace("SERVICE", str(os.getpid())))
        # As after repeated crashes of its workers.
        assert evaluate_on(broker, heal, "gen_server:stop(rabbit_fifo_dlx_sup, shutdown, infinity).")
        marker = broker.model.home / "rabbitmq" / heal.NO_FORWARDING
        eventually(marker.exists, what="the node reports the missing supervisor")

        broker.api.request("PUT", "vhosts/heal", {})
        broker.api.request("PUT", "users/client", {"password": "client", "tags": ""})
        broker.api.request("PUT", "permissions/heal/client", {"configure": "", "write": "", "read": ""})
        address = f"127.0.0.1:{broker.model.ports.amqp}"
        with amqp.Connection(address, "client", "client", virtual_host="heal") as client:
            assert evaluate_on(broker, heal, heal._REFUSE_CLIENTS)
            with pytest.raises(amqp.ConnectionForced, match="database has stopped"):
                client.drain_events(timeout=WAIT_TIMEOUT)
        assert not accepts_clients()
        assert evaluate_on(
            broker, heal, f"{heal._CLIENTS} lists:map(fun ranch:resume_listener/1, Listeners())."
        )
        assert accepts_clients()
