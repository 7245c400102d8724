"""The numbers of the Queues page, from RabbitMQ's statistics and the workers' reports in a real store."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from clusterkit.runtime.contract import counters, pauses
from clusterkit.runtime.contract.cluster_file import CONFIG_VARIABLE
from clusterkit.runtime.contract.failure_record import FAILED
from clusterkit.runtime.contract.store_keys import HANGS
from clusterkit.runtime.contract.x_death import DEAD_LETTERS, NOTIFICATIONS
from clusterkit.runtime.core import task_counters
from clusterkit.runtime.core.store import hangs, node_reports
from clusterkit.runtime.core.store.connection import store_client
from clusterkit.runtime.errors import BadInputError
from clusterkit.runtime.monitor import queue_overview as overview
from clusterkit.runtime.monitor.flower.site import Site
from clusterkit.runtime.monitor.queues import pausing
from clusterkit.runtime.monitor.queues.statistics import Node, Queue
from tests.support.servers.resultstore import Store, running


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    with running(tmp_path_factory.mktemp("store"), replicated=False) as server:
        yield server


def row(store: Store, name: str, *, out: float = 10, growth: float = 0, **more: Any) -> dict[str, Any]:
    """Return the overview of a queue with 600 ready messages, as Flower's user reads it."""
    item = {"name": name, "messages_ready": 600, "messages_unacknowledged": 50, "consumers": 1}
    item |= {"message_stats": {"ack_details": {"avg_rate": out}}, "messages_details": {"avg_rate": growth}}
    found = overview.read(
        lambda _: [item | more], store_client(store.file("flower"), retry_for=0), [name], "/"
    )
    return dict(found["queues"][0])


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ({"growth": -4}, {"in_rate": 6, "problem": ""}),
        ({"growth": 5}, {"in_rate": 15, "wait": None, "is_late": False}),  # nothing has measured the wait
        ({"message_stats": [], "effective_policy_definition": []}, {"out_rate": 0}),  # it never had an ack
        ({"messages_ready": 0, "consumers": 0}, {"problem": "has no consumer"}),
        (
            {"effective_policy_definition": {"max-length": 600}},
            {"problem": "is full with 600 messages, and publishers are refused"},
        ),
    ],
)
def test_rates_and_problems(store: Store, given: dict[str, Any], expected: dict[str, Any]) -> None:
    assert expected.items() <= row(store, "plain", **given).items()


def test_a_queue_without_statistics_is_unknown_instead_of_empty(store: Store) -> None:
    flower = store_client(store.file("flower"), retry_for=0)
    new, missing = overview.read(lambda _: [{"name": "new"}], flower, ["new", "missing"], "/")["queues"]
    assert (new["ready"], new["problem"], missing["problem"]) == (None, "", "is not declared")


@pytest.mark.parametrize(
    ("levels", "delayed"),
    [
        ([2, 1], 3),
        ([0], 0),
        ([0, None], None),
        ([], None),
    ],
)
def test_the_number_of_delayed_tasks_needs_the_statistics_of_each_delay_queue(
    store: Store, levels: list[int | None], delayed: int | None
) -> None:
    items = [
        {"name": f"celery_delayed_{level}", "messages_ready": ready, "consumers": 0}
        for level, ready in enumerate(levels)
    ]
    flower = store_client(store.file("flower"), retry_for=0)
    assert overview.read(lambda _: items, flower, [], "/")["delayed"] == delayed


def test_adds_up_running_and_deferred_tasks(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    counted, now = task_counters.Counters(), time.monotonic()
    for queue, seconds in (("io", 30), ("io", 600), ("io", 600), ("cpu", 600)):
        counted.returns(queue, seconds)
    with monkeypatch.context() as later:
        later.setattr(time, "monotonic", lambda: now + 300)
        deferred = counted.still_deferred()
    worker = store_client(store.file("worker"), retry_for=0)
    common: dict[str, Any] = {"pool": "prefork", "release": "r1", "slots": 8, "final": False, "tasks": {}}
    node_reports.write(worker, "io@h1", counters.Report(busy=4, queues=("io",), deferred=deferred, **common))
    both = counters.Report(busy=3, queues=("cpu", "io"), running={"cpu": 2, "io": 1}, **common)
    node_reports.write(worker, "both@h1", both)
    assert {"running": 5, "deferred": 2}.items() <= row(store, "io").items()


def test_the_pages_user_pauses_a_queue_once_and_only_with_a_reason(store: Store) -> None:
    admin = store_client(store.file("retry"), retry_for=0)
    with pytest.raises(BadInputError, match="the reason is empty"):
        pausing.save(admin, "mail", "ann", " ")
    assert [pausing.save(admin, "mail", who, "an\noutage") for who in ("ann", "ben")] == [True, False]
    found = row(store, "mail", consumers=0)
    assert (found["paused"]["who"], found["paused"]["reason"], found["problem"]) == ("ann", "an outage", "")
    assert admin.delete(pauses.PREFIX + "mail")


@pytest.fixture
def site(store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    for role in ("flower", "retry"):
        (tmp_path / role).write_text(json.dumps(store.file(role).to_json()))
    monkeypatch.setenv(CONFIG_VARIABLE, str(tmp_path / "flower"))
    return Site(str(tmp_path / "retry"), "http://127.0.0.1:1/api/")


@pytest.mark.parametrize(("final", "problem"), [(False, ""), (True, "has no consumer")])
def test_a_resumed_queue_is_no_problem_while_a_worker_reports_it(
    store: Store, final: bool, problem: str
) -> None:
    report = counters.Report("prefork", "r1", 1, 0, ("resumed",), final, {})
    node_reports.write(store_client(store.file("worker"), retry_for=0), "resumed@h1", report)
    assert row(store, "resumed", consumers=0)["problem"] == problem


def test_only_a_queue_whose_nodes_all_scale_to_zero_may_lack_a_consumer(store: Store) -> None:
    expected = {"nodes": {"one@h1": ["mixed"]}, "external": {"web": [["mixed", "idle"], True]}}
    with store.admin(store.addresses[0]) as admin:
        admin.set(counters.EXPECTED, json.dumps(expected))
        found = [row(store, name, consumers=0)["problem"] for name in ("mixed", "idle")]
        admin.delete(counters.EXPECTED)
    assert found == ["has no consumer", ""]


@pytest.mark.parametrize(
    ("name", "ready", "node", "problem"),
    [
        (FAILED, 9, {}, ""),
        (FAILED, 10, {}, "becomes a dead letter"),
        (DEAD_LETTERS, 10, {}, "new dead letters stay in their source queues"),
        (NOTIFICATIONS, 1, {}, "no worker node is running the dead-letter notifier"),
        (FAILED, 0, {"partitions": ["rabbit@h2"]}, "reports a partition from rabbit@h2"),
        (FAILED, 0, {"mem_alarm": True}, "memory alarm"),
    ],
)
def test_the_banner_applies_the_rules_of_the_status(  # noqa: PLR0913, PLR0917
    site: Site, monkeypatch: pytest.MonkeyPatch, name: str, ready: int, node: dict[str, Any], problem: str
) -> None:
    assert site.problems() == ["the broker does not answer"]
    item = {"name": name, "messages_ready": ready, "effective_policy_definition": {"max-length": 10}}
    items = [item, *({"name": queue} for queue in site.file.queues)]
    monkeypatch.setattr(
        site.broker, "nodes", lambda: [Node.from_api({"name": "rabbit@h1", "running": True} | node)]
    )
    monkeypatch.setattr(site.broker, "queues", lambda: {item["name"]: Queue.from_api(item) for item in items})
    monkeypatch.setattr(site.broker, "query", lambda path: items if path.startswith("queues/") else None)
    assert [problem in actual for actual in site.problems()] == [True] * bool(problem)


def test_the_banner_reports_a_full_store(site: Site, store: Store) -> None:
    with store.admin(store.addresses[0]) as admin:
        limit: Any = admin.config_get("maxmemory")
        admin.config_set("maxmemory", 1)
        try:
            assert "the result store rejects writes" in str(site.problems())
        finally:
            admin.config_set("maxmemory", limit["maxmemory"])


def test_the_banner_reports_a_nodes_disk_clock_and_repeated_kills(site: Site, store: Store) -> None:
    disk = {"disk_free_bytes": 0, "disk_size_bytes": 1e10}
    report = counters.Report("prefork", "r1", 1, 0, (), final=False, tasks={}, host=disk, clock_ahead=-40)
    with store.admin(store.addresses[0]) as admin:
        node_reports.write(store_client(store.file("worker"), retry_for=0), "ill.b@h9", report)
        for seconds in (40, 41, 42):
            hangs.write(admin, hangs.KILLED, "ill.b@h9", (), seconds)
        problems = site.problems()
        admin.delete(HANGS, f"{counters.PREFIX}ill.b@h9")
    for text in (
        "the disk of h9 is full",
        "the clock of h9 is 40 s behind",
        "killed worker node ill 3 times",
    ):
        assert text in str(problems)


def test_the_banner_names_the_broker_before_the_nodes_that_need_it(site: Site, store: Store) -> None:
    with store.admin(store.addresses[0]) as admin:
        admin.set(counters.EXPECTED, json.dumps({"nodes": {"gone@h1": ["io"]}}))
        problems = site.problems()
        admin.delete(counters.EXPECTED)
    assert problems[0] == "the broker does not answer"
    assert "gone@h1" in problems[1]


def test_a_node_that_has_missed_a_report_runs_nothing(store: Store) -> None:
    report = counters.Report(
        "prefork", "r1", 2, 2, ("late",), final=False, tasks={}, occupants={"late": {"resize": 2}}
    )
    with store.admin(store.addresses[0]) as admin:
        node_reports.write(store_client(store.file("worker"), retry_for=0), "late@h1", report)
        assert {"running": 2, "occupants": {"resize": 2}}.items() <= row(store, "late").items()
        admin.expire(f"{counters.PREFIX}late@h1", 35)
        assert {"running": 0, "occupants": {}}.items() <= row(store, "late").items()
